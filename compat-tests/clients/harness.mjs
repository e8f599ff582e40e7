// Shared helpers for the Node.js client suites: broker URLs, unique names, timeouts and node restarts.
import { readFileSync } from 'node:fs';
import { connect } from 'node:net';

export const url = process.env.BROKER_URL;
export const wrongUrl = url.replace('guest:guest@', 'guest:wrong@');
export const restartable = Boolean(process.env.BROKER_CONTROL);
// The TLS URL and CA certificate, or `undefined` if the tests run against an external broker.
export const tls = process.env.BROKER_CERTIFICATES && {
  url: `amqps://guest:guest@127.0.0.1:${process.env.BROKER_TLS_PORT}/%2f`,
  ca: readFileSync(`${process.env.BROKER_CERTIFICATES}/ca.pem`),
};
export const TIMEOUT = 30_000;

let names = 0;
export const name = (label) => `node-${label}-${process.pid}-${names++}`;

// Sends a command such as `restart` or `kill` for this client's node to the test runner, and waits until it completes.
export function control(command) {
  const [host, port] = process.env.BROKER_CONTROL.split(':');
  return new Promise((resolve, reject) => {
    const stream = connect(Number(port), host, () => stream.write(`${command}\n`));
    let reply = '';
    stream.on('data', (data) => { reply += data; });
    stream.on('end', () => (reply.trim() === 'ok' ? resolve() : reject(new Error(`${command}: ${reply}`))));
    stream.on('error', reject);
  });
}

export function within(promise, description) {
  let timer;
  const timeout = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`${description} did not arrive in time`)), TIMEOUT);
  });
  return Promise.race([promise, timeout]).finally(() => clearTimeout(timer));
}

// An asynchronous queue of values. Callbacks call `put`, and the test awaits `take()`.
export class Arrivals {
  #values = [];
  #waiting = [];
  put = (value) => {
    const first = this.#waiting.shift();
    if (first) first(value);
    else this.#values.push(value);
  };
  take(description = 'a message') {
    if (this.#values.length > 0) return Promise.resolve(this.#values.shift());
    return within(new Promise((resolve) => this.#waiting.push(resolve)), description);
  }
  get count() { return this.#values.length; }
}

export const pause = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });

// Polls until the condition is true.
export async function until(condition) {
  const end = Date.now() + TIMEOUT;
  while (!await condition()) {
    if (Date.now() > end) throw new Error('timed out waiting for a condition');
    await pause(20);
  }
}
