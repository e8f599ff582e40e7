// Explains how a message would be routed, by applying the broker's routing rules to the bindings that the API reports.
//
// Nothing is published. If an exchange picks a binding at random or by a hash, the UI cannot know which, and reports each as possible.
import { argument, plural } from './format.js';

/**
 * @typedef {{ key: string, headers: Record<string, unknown> }} Message
 * @typedef {{ type: string, arguments?: Record<string, unknown>, bindings: BindingRow[], alternate?: string }} Exchange
 *
 * @typedef {object} BindingResult the result for one binding
 * @property {BindingRow} binding
 * @property {boolean | 'one'} matches `one` means that exactly one of the bindings with this result gets the message
 * @property {string} reason
 *
 * @typedef {object} Step the result for one exchange
 * @property {string} name
 * @property {string} type `missing` if the exchange does not exist
 * @property {boolean} isCertain whether the message is certain to reach this exchange
 * @property {BindingResult[]} results
 * @property {string | undefined} alternate the alternate exchange that gets the message because no binding matches
 */

/** Exchanges that route a message to all of their bindings. */
const FANOUT_TYPES = ['fanout', 'x-recent-history', 'x-federation-upstream', 'x-message-deduplication'];

/** Exchanges that choose one of their bindings. @type {Record<string, string>} */
const SINGLE_BINDING_TYPES = {
  'x-consistent-hash': 'by a hash of the routing key, or of the configured header or property',
  'x-modulus-hash': 'by a hash of the routing key',
  'x-random': 'at random',
  'x-local-random': 'at random, on the publisher’s node',
};

/**
 * Follows a message from an exchange to its queues.
 * @param {string} first
 * @param {Message} message
 * @param {(exchange: string) => Promise<Exchange | null>} read
 * @returns {Promise<{ steps: Step[], queues: Map<string, boolean> }>} the queues, and whether each gets it for certain
 */
export async function traceRoute(first, message, read) {
  /** @type {Step[]} */
  const steps = [];
  /** @type {Map<string, boolean>} */
  const queues = new Map();
  const waiting = [{ name: first, isCertain: true }];
  while (waiting.length > 0) {
    // Visit certain routes first, so that a merely possible route to the same exchange does not mark it as uncertain.
    const [{ name, isCertain }] = waiting.splice(
      Math.max(
        0,
        waiting.findIndex((one) => one.isCertain),
      ),
      1,
    );
    if (steps.some((step) => step.name === name)) continue;
    const exchange = await read(name);
    const results = exchange ? matchBindings(exchange, message) : [];
    const matched = results.filter(({ matches }) => matches);
    const alternate = exchange && matched.length === 0 ? exchange.alternate : undefined;
    steps.push({ name, type: exchange?.type ?? 'missing', isCertain, results, alternate });
    if (alternate !== undefined) waiting.push({ name: alternate, isCertain });
    for (const { binding, matches } of matched) {
      const certain = isCertain && (matches === true || (matched.length === 1 && exchange?.type !== 'x-jms-topic'));
      if (binding.destination_type === 'queue') queues.set(binding.destination, certain || (queues.get(binding.destination) ?? false));
      else waiting.push({ name: binding.destination, isCertain: certain });
    }
  }
  return { steps, queues };
}

/** @param {Exchange} exchange @param {Message} message @returns {BindingResult[]} */
export function matchBindings(exchange, message) {
  const type = exchange.type === 'x-delayed-message' ? String(exchange.arguments?.['x-delayed-type']) : exchange.type;
  // The CC and BCC headers add routing keys (sender-selected distribution).
  const keys = [message.key, ...texts(message.headers.CC), ...texts(message.headers.BCC)];
  return exchange.bindings.map((binding) => ({ binding, ...matchBinding(type, binding, keys, message.headers) }));
}

/**
 * @param {string} type @param {BindingRow} binding @param {string[]} keys @param {Record<string, unknown>} headers
 * @returns {{ matches: boolean | 'one', reason: string }}
 */
function matchBinding(type, binding, keys, headers) {
  const bindingKey = binding.routing_key;
  if (type in SINGLE_BINDING_TYPES) return { matches: 'one', reason: `one binding is chosen ${SINGLE_BINDING_TYPES[type]}` };
  if (FANOUT_TYPES.includes(type)) return { matches: true, reason: 'this exchange type routes every message' };
  if (type === 'headers') return matchHeaders(binding.arguments, headers);
  if (type === 'direct') {
    return keys.includes(bindingKey)
      ? { matches: true, reason: 'the routing key matches' }
      : { matches: false, reason: 'the routing key differs' };
  }
  if (type === 'topic') {
    const reasons = keys.map((key) => topicMismatch(words(bindingKey), words(key)));
    return reasons.includes('') ? { matches: true, reason: 'the routing key matches the pattern' } : { matches: false, reason: reasons[0] };
  }
  return { matches: 'one', reason: `routing cannot be previewed for exchanges of type ${type}` };
}

/** @param {unknown} list */
const texts = (list) => (Array.isArray(list) ? list.filter((one) => typeof one === 'string') : []);

/** The words of a key; the empty key has none. @param {string} key */
const words = (key) => (key === '' ? [] : key.split('.'));

/** Explains why a routing key does not match a topic pattern. Returns '' if it matches. @param {string[]} pattern @param {string[]} key */
function topicMismatch(pattern, key) {
  // Track the lengths of the pattern prefixes that match the words so far. A # can match zero words.
  /** @param {Set<number>} ends */
  const skip = (ends) => {
    for (const at of ends) if (pattern[at] === '#') ends.add(at + 1);
    return ends;
  };
  let ends = skip(new Set([0]));
  for (const word of key) {
    /** @type {Set<number>} */
    const next = new Set();
    for (const at of ends) {
      if (pattern[at] === '#') next.add(at);
      if (pattern[at] === '*' || (pattern[at] === word && word !== '#')) next.add(at + 1);
    }
    ends = skip(next);
  }
  if (ends.has(pattern.length)) return '';
  if (pattern.includes('#')) return 'the routing key does not match the pattern';
  if (pattern.length !== key.length) return `the pattern has ${plural(pattern.length, 'word')}, but the routing key has ${key.length}`;
  const at = pattern.findIndex((word, index) => word !== '*' && word !== key[index]);
  return `word ${at + 1} is “${key[at]}”, not “${pattern[at]}”`;
}

/** @param {Record<string, unknown>} bindingArguments @param {Record<string, unknown>} headers */
function matchHeaders(bindingArguments, headers) {
  const match = String(bindingArguments['x-match'] ?? 'all');
  const required = Object.entries(bindingArguments).filter(
    ([name]) => name !== 'x-match' && (match.endsWith('-with-x') || !name.startsWith('x-')),
  );
  // A binding argument without a value only requires the header to be present.
  const matches = required.filter(
    ([name, value]) => name in headers && (value === null || JSON.stringify(value) === JSON.stringify(headers[name])),
  );
  const unmatched = required.filter((one) => !matches.includes(one));
  if (match.startsWith('any')) {
    return matches.length > 0
      ? { matches: true, reason: `header ${matches[0][0]} matches, and x-match is any` }
      : { matches: false, reason: required.length > 0 ? 'no header matches' : 'x-match is any, but the binding lists no headers' };
  }
  if (unmatched.length === 0)
    return { matches: true, reason: required.length > 0 ? 'all headers match' : 'the binding requires no headers' };
  const [name, value] = unmatched[0];
  return {
    matches: false,
    reason: name in headers ? `${name} is ${argument(headers[name])}, not ${argument(value)}` : `header ${name} is missing`,
  };
}
