// A cluster that tests can stop, kill and restart, with the working copy of the UI served in front of it.
//
// LEVERET_BIN names the binary. Each node has its own loopback address, which avoids port conflicts. The ports are not the default ones,
// because a broker with default settings listens on every address.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { after } from 'node:test';
import { api, until } from './harness.mjs';

export const binary = process.env.LEVERET_BIN;
const [AMQP_PORT, MANAGEMENT_PORT, HTTP_PORT] = [10672, 11672, 11324];
const network = `127.${1 + (process.pid % 250)}.${(process.pid >> 8) % 250}`;
/** The default timeouts for a client's handshake or request, and for the identity provider's response, are too short for a busy host. */
const TIMEOUTS = { handshake_timeout: 300_000, 'leveret.http.read_timeout': '300s', 'leveret.auth.timeout': '300s' };
/** @type {Promise<Node[]> | undefined} */
let nodes;
/** Cleanup functions, run in reverse order. */
const cleanups = [];

/** Stops the cluster. The last test that needs it calls this. */
export async function stopCluster() {
  while (cleanups.length > 0) await cleanups.pop()();
  nodes = undefined;
}
after(stopCluster);

class Node {
  constructor(directory, host, hosts, more) {
    this.host = host;
    this.amqpPort = AMQP_PORT;
    this.name = `rabbit@${host}`;
    /** The node's API and embedded UI. */
    this.url = `http://${host}:${MANAGEMENT_PORT}${more['management.path_prefix'] ?? ''}/`;
    this.directory = join(directory, host);
    mkdirSync(this.directory);
    const settings = {
      'listeners.tcp.1': `${host}:${AMQP_PORT}`,
      'management.tcp.ip': host,
      'management.tcp.port': MANAGEMENT_PORT,
      'leveret.http.tcp.listener': `${host}:${HTTP_PORT}`,
      'leveret.cluster.listener': `${host}:25672`,
      'leveret.cluster.secret': 'page',
      'cluster_formation.peer_discovery_backend': 'classic_config',
      ...Object.fromEntries(hosts.map((one, at) => [`cluster_formation.classic_config.nodes.${at + 1}`, `rabbit@${one}`])),
      ...TIMEOUTS,
      // A larger cluster keeps the default, because this timeout ends the requests that wait for a quorum.
      ...(hosts.length === 1 && { 'leveret.http.request_timeout': '300s' }),
      ...more,
    };
    const lines = Object.entries(settings).map(([key, value]) => `${key} = ${value}\n`);
    writeFileSync(join(this.directory, 'conf'), lines.join(''));
  }

  start() {
    const log = openSync(join(this.directory, 'log'), 'a');
    this.process = spawn(
      binary,
      ['--data-dir', join(this.directory, 'data'), '--config', join(this.directory, 'conf'), '--prometheus', 'off'],
      {
        env: { ...process.env, RABBITMQ_NODENAME: this.name },
        stdio: ['ignore', log, log],
      },
    );
  }

  /** Stops the node, gracefully with SIGTERM or abruptly with SIGKILL. */
  async stop(signal = 'SIGTERM') {
    if (this.process.exitCode !== null || this.process.signalCode !== null) return;
    const ended = once(this.process, 'exit');
    this.process.kill(signal);
    await ended;
  }

  api(method, where, body) {
    return api(method, where, body, undefined, this.url);
  }

  /** Waits until this node responds and reports `count` running nodes. */
  async waitForNodes(count) {
    const running = async () => (await this.api('GET', 'nodes').catch(() => [])).filter((node) => node.running).length;
    await until(async () => {
      if (this.process.exitCode !== null) throw new Error(`${this.name} has ended:\n${readFileSync(join(this.directory, 'log'), 'utf8')}`);
      return (await running()) === count;
    }, `${this.name} reports ${count} running nodes`);
  }
}

/** Serves the working copy of the UI in front of a node. */
async function serveUi(node) {
  const server = spawn(process.execPath, [join(import.meta.dirname, 'serve.mjs'), '--broker', node.url, '--port', '0'], {
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  const [line] = await once(createInterface({ input: server.stdout }), 'line');
  node.base = line;
  return server;
}

/** Starts the cluster on first use, and returns its nodes. They run until `stopCluster` is called. */
export function startCluster(count = 3, settings = {}) {
  nodes ??= (async () => {
    const directory = mkdtempSync(join(tmpdir(), 'page-'));
    const hosts = Array.from({ length: count }, (_, at) => `${network}.${at + 1}`);
    const members = hosts.map((host) => new Node(directory, host, hosts, settings));
    cleanups.push(() => rmSync(directory, { recursive: true, force: true }));
    cleanups.push(() => Promise.all(members.map((node) => node.stop('SIGKILL'))));
    members.forEach((node) => node.start());
    const server = await serveUi(members[0]);
    cleanups.push(() => server.kill());
    for (const node of members) await node.waitForNodes(count);
    return members;
  })();
  return nodes;
}
