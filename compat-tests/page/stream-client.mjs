// The part of the stream protocol that the tests need: logging in, publishing, subscribing and storing offsets.
import assert from 'node:assert/strict';
import { connect } from 'node:net';
import { onCleanup, until } from './harness.mjs';

const KEYS = {
  declarePublisher: 1,
  publish: 2,
  confirm: 3,
  subscribe: 7,
  storeOffset: 10,
  properties: 17,
  mechanisms: 18,
  login: 19,
  tune: 20,
  open: 21,
  consumerUpdate: 26,
};
const RESPONSE = 0x8000;
const OK = 1;
const FIRST = 1;

const integer = (size) => (value) => [...Buffer.from(value.toString(16).padStart(2 * size, '0'), 'hex')];
const [u16, u32, u64] = [2, 4, 8].map(integer);
const text = (value) => [...u16(Buffer.byteLength(value)), ...Buffer.from(value)];
const sized = (bytes) => [...u32(bytes.length), ...bytes];
const map = (pairs) => [...u32(Object.keys(pairs).length), ...Object.entries(pairs).flat().flatMap(text)];
/** An AMQP 1.0 message with a data section of one byte. */
const MESSAGE = [0, 0x53, 0x75, 0xa0, 1, 0x78];

/** Opens a connection with this name. It is closed when the test ends. */
export async function streamClient(t, port, name) {
  const frames = [];
  let input = Buffer.alloc(0);
  const socket = connect(port, '127.0.0.1').on('error', () => {});
  onCleanup(t, () => socket.destroy());
  // eslint-disable-next-line no-restricted-properties -- The rule is meant for `document.write`.
  const send = (key, ...fields) => socket.write(Buffer.from(sized([u16(key), u16(1), ...fields].flat())));
  socket.on('data', (data) => {
    input = Buffer.concat([input, data]);
    while (input.length >= 4 && input.length >= 4 + input.readUInt32BE()) {
      const frame = input.subarray(4, 4 + input.readUInt32BE());
      input = input.subarray(4 + frame.length);
      // The broker closes a connection that does not answer a ConsumerUpdate within a minute.
      if (frame.readUInt16BE() === KEYS.consumerUpdate)
        send(KEYS.consumerUpdate | RESPONSE, u32(frame.readUInt32BE(4)), u16(OK), u16(FIRST));
      else frames.push(frame);
    }
  });
  const receive = async (key) => {
    const find = () => frames.findIndex((frame) => frame.readUInt16BE() === key);
    await until(() => find() >= 0, `a frame with the key ${key}`);
    return frames.splice(find(), 1)[0];
  };
  const request = async (key, ...fields) => {
    send(key, u32(0), ...fields);
    assert.equal((await receive(key | RESPONSE)).readUInt16BE(8), OK, `the response code for the key ${key}`);
  };

  await request(KEYS.properties, map({ connection_name: name }));
  await request(KEYS.mechanisms);
  await request(KEYS.login, text('PLAIN'), sized(Buffer.from('\0guest\0guest')));
  await receive(KEYS.tune);
  send(KEYS.tune, u32(1 << 20), u32(0));
  await request(KEYS.open, text('/'));
  return {
    declarePublisher: (id, reference, stream) => request(KEYS.declarePublisher, id, text(reference), text(stream)),
    async publish(id, publishingId) {
      send(KEYS.publish, id, u32(1), u64(publishingId), sized(MESSAGE));
      await receive(KEYS.confirm);
    },
    subscribe: (id, stream, credit, properties = {}) => request(KEYS.subscribe, id, text(stream), u16(FIRST), u16(credit), map(properties)),
    storeOffset: (reference, stream, offset) => send(KEYS.storeOffset, text(reference), text(stream), u64(offset)),
  };
}
