// A minimal MQTT 3.1.1 client for the nodes of `cluster.mjs`.
import { connect } from 'node:net';
import { onCleanup, until } from './harness.mjs';

/** The setting that a node needs. */
export const MQTT_LISTENER = { 'mqtt.listeners.tcp.1': '127.0.0.1:0' };

const text = (value) => [0, value.length, ...Buffer.from(value)];

/** Sends each packet and waits for its reply. Returns false if the connection closes first. */
async function exchange(socket, packets) {
  const closed = new Promise((resolve) => socket.once('close', () => resolve(false)));
  for (const [type, ...body] of packets) {
    // eslint-disable-next-line no-restricted-properties -- The rule is meant for `document.write`.
    socket.write(Buffer.from([type, body.length, ...body]));
    if (!(await Promise.race([closed, new Promise((resolve) => socket.once('data', resolve))]))) return false;
  }
  return true;
}

/**
 * Connects a client that subscribes with QoS 0 and QoS 1, and retains a message at `state/CLIENT_ID`. Returns its socket.
 * The client tries again if the node closes the connection, which can happen during an election.
 */
export async function connectMqtt(t, node, clientId, { cleanSession = true } = {}) {
  const { listeners } = await node.api('GET', 'overview');
  const { port } = listeners.find((one) => one.protocol === 'mqtt' && one.node === node.name);
  let socket;
  onCleanup(t, () => socket.destroy());
  await until(() => {
    socket = connect(port, '127.0.0.1').on('error', () => {});
    return exchange(socket, [
      [0x10, ...text('MQTT'), 4, cleanSession ? 2 : 0, 0, 0, ...text(clientId)],
      [0x82, 0, 1, ...text('a'), 0, ...text('b/+'), 1],
      [0x33, ...text(`state/${clientId}`), 0, 2, ...Buffer.from('<b>on</b>')],
    ]);
  }, `${clientId} is connected`);
  return socket;
}
