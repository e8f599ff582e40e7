// Shows a message payload as JSON, text, hex or base64, and decompresses gzip.
import { element, h, render } from './dom.js';
import { bytes as size } from './format.js';

/** Limits the decompressed size, because a small input can expand enormously. */
const DECOMPRESSED_MAX = 32 << 20;
/** More text than this makes browsers slow. */
const TEXT_MAX = 1 << 20;
const HEX_MAX = 64 << 10;
/** @type {[string, string][]} */
const FORMATS = [
  ['json', 'JSON'],
  ['text', 'Text'],
  ['hex', 'Hex'],
  ['base64', 'Base64'],
];

/** @typedef {MessageRow | RetainedDetails} Payload a message with its body */

/** @param {Payload} message @returns {Uint8Array<ArrayBuffer>} */
export const bytesOf = ({ payload, payload_encoding: encoding }) =>
  encoding === 'base64' ? Uint8Array.from(atob(payload), (char) => char.charCodeAt(0)) : new TextEncoder().encode(payload);

/** @param {Uint8Array} bytes */
export function base64(bytes) {
  let text = '';
  for (let at = 0; at < bytes.length; at += 32_768) text += String.fromCharCode(...bytes.subarray(at, at + 32_768));
  return btoa(text);
}

/** Decodes UTF-8 text, or returns null for binary data. The last character may be truncated. @param {Uint8Array} bytes */
export function textOf(bytes) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes, { stream: true });
    return /[\0-\x08\x0e-\x1a\x1c-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** The descriptor of an AMQP 1.0 `amqp-value` section. */
const AMQP_VALUE = [0x00, 0x53, 0x77];
/** The size of the length field after the type codes `str8-utf8` and `str32-utf8`. @type {Record<number, number>} */
const STRING_LENGTH_BYTES = { 0xa1: 1, 0xb1: 4 };

/** The UTF-8 bytes of an AMQP 1.0 string body, which may be truncated, or null for any other body. @param {Payload} message */
export function amqp10String(message) {
  if (message.properties?.type !== 'amqp-1.0') return null;
  const bytes = bytesOf(message);
  const lengthBytes = AMQP_VALUE.every((byte, at) => bytes[at] === byte) && STRING_LENGTH_BYTES[bytes[AMQP_VALUE.length]];
  return lengthBytes ? bytes.subarray(AMQP_VALUE.length + 1 + lengthBytes) : null;
}

/** Decompresses gzip data. Returns null for any other data. @param {Uint8Array<ArrayBuffer>} bytes */
export async function gunzip(bytes) {
  if (bytes[0] !== 0x1f || bytes[1] !== 0x8b) return null;
  const reader = new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip')).getReader();
  const parts = [];
  try {
    for (let length = 0; length < DECOMPRESSED_MAX;) {
      const { done, value } = await reader.read();
      if (done) break;
      parts.push(value);
      length += value.length;
    }
    reader.cancel().catch(() => {});
    return new Uint8Array(await new Blob(parts).arrayBuffer());
  } catch {
    // The data starts with the gzip magic bytes, but is not valid gzip.
    return null;
  }
}

/** @param {string} text */
export async function gzip(text) {
  const stream = new Blob([text]).stream().pipeThrough(new CompressionStream('gzip'));
  return new Uint8Array(await new Response(stream).arrayBuffer());
}

/**
 * Pretty-prints JSON, or returns null for other text. Only whitespace changes, so numbers that JavaScript would round stay exact.
 * @param {string} text
 */
export function pretty(text) {
  if (!/^\s*[[{]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let [out, depth, opened] = ['', 0, false];
  const line = () => `\n${'  '.repeat(depth)}`;
  for (const [token] of text.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s[\]{},:"]+/g)) {
    const closes = token === '}' || token === ']';
    if (closes) depth -= 1;
    if (closes !== opened) out += line();
    opened = token === '{' || token === '[';
    if (opened) depth += 1;
    out += token === ',' ? `,${line()}` : token === ':' ? ': ' : token;
  }
  return out;
}

/** A hex dump: offsets, bytes and printable characters. @param {Uint8Array} bytes */
export function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
    const letters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${digits.padEnd(47)}  ${letters}`);
  }
  return lines.join('\n');
}

/** The format that the user last chose. */
let preferredFormat = '';

/**
 * Shows a payload in the most suitable format, unless the user has chosen another.
 * @param {Payload} message
 * @param {import('./dom.js').Child} tools
 */
export async function payloadView(message, tools) {
  const raw = bytesOf(message);
  const string = amqp10String(message);
  const decoded = string ?? (await gunzip(raw));
  let shownBytes = decoded ?? raw;
  const root = element(h('div', { class: 'payload', 'data-testid': 'payload' }));

  function draw() {
    const text = textOf(shownBytes);
    const json = text === null ? null : pretty(text);
    const defaultFormat = json !== null ? 'json' : text !== null ? 'text' : 'hex';
    const kind = preferredFormat && (preferredFormat !== 'json' || json !== null) ? preferredFormat : defaultFormat;
    const limit = kind === 'hex' ? HEX_MAX : TEXT_MAX;
    const part = shownBytes.subarray(0, limit);
    const content = kind === 'json' ? json : kind === 'hex' ? hex(part) : kind === 'base64' ? base64(part) : new TextDecoder().decode(part);
    render(
      root,
      h(
        'div',
        { class: 'toolbar' },
        h(
          'div',
          { class: 'tabs', role: 'group', 'aria-label': 'Payload format' },
          FORMATS.filter(([id]) => id !== 'json' || json !== null).map(([id, label]) =>
            h(
              'button',
              {
                key: id,
                type: 'button',
                'aria-pressed': kind === id,
                onclick: () => {
                  preferredFormat = id === defaultFormat ? '' : id;
                  draw();
                },
              },
              label,
            ),
          ),
        ),
        decoded &&
          h(
            'label',
            { class: 'check' },
            h('input', {
              type: 'checkbox',
              checked: shownBytes === decoded,
              onchange: (/** @type {Event} */ event) => {
                shownBytes = /** @type {HTMLInputElement} */ (event.target).checked ? decoded : raw;
                draw();
              },
            }),
            string ? ' Decode AMQP 1.0 string' : ` Decompress gzip (${size(raw.length)} → ${size(decoded.length)})`,
          ),
        h('span', { class: 'tools' }, tools),
      ),
      shownBytes.length === 0
        ? h('p', { class: 'hint' }, 'The payload is empty.')
        : h('pre', { class: kind === 'hex' ? 'hex' : '', tabindex: 0 }, (content ?? '').slice(0, 4 * TEXT_MAX)),
      shownBytes.length > limit &&
        h('p', { class: 'hint' }, `Showing the first ${size(limit)} of ${size(shownBytes.length)}. Download the payload to see all of it.`),
    );
  }
  draw();
  return root;
}
