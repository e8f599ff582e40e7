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
export const PATIENCE = 30_000;

let names = 0;
export const name = (about) => `node-${about}-${process.pid}-${names++}`;

// Sends a command such as `restart` or `kill` for this client's node to the test runner, and waits until it completes.
export function control(command) {
  const [host, port] = process.env.BROKER_CONTROL.split(':');
  return new Promise((resolve, reject) => {
    const stream = connect(Number(port), host, () => stream.write(`${command}\n`));
    let answer = '';
    stream.on('data', (data) => { answer += data; });
    stream.on('end', () => (answer.trim() === 'ok' ? resolve() : reject(new Error(`${command}: ${answer}`))));
    stream.on('error', reject);
  });
}

export function within(promise, what) {
  let timer;
  const late = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`${what} did not come in time`)), PATIENCE);
  });
  return Promise.race([promise, late]).finally(() => clearTimeout(timer));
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
  take(what = 'a message') {
    if (this.#values.length > 0) return Promise.resolve(this.#values.shift());
    return within(new Promise((resolve) => this.#waiting.push(resolve)), what);
  }
  get count() { return this.#values.length; }
}

export const pause = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });

// Polls until the condition is true.
export async function until(fact) {
  const end = Date.now() + PATIENCE;
  while (!await fact()) {
    if (Date.now() > end) throw new Error('not true in time');
    await pause(20);
  }
}
