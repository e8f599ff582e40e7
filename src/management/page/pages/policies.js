// Policies and operator policies: the lists, one policy, and a preview of the objects that a policy would match.
import { ApiError, path } from '../lib/api.js';
import { act, confirm } from '../lib/dialog.js';
import { element, h, render } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { number, plural } from '../lib/format.js';
import { args, empty, facts, link, section, to } from '../lib/components.js';
import { pattern } from '../lib/pattern.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {'policies' | 'operator-policies'} Scope */
/** @typedef {{ kind: 'queue' | 'exchange', name: string, bit: number }} Resource a queue or exchange */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Policies', href: '#/policies', order: 50, key: 'p' }],
  routes: {
    '#/policies': list,
    '#/policies/:vhost/:name': (page) => policyPage(page, 'policies'),
    '#/operator-policies': list,
    '#/operator-policies/:vhost/:name': (page) => policyPage(page, 'operator-policies'),
  },
};

const CLASSIC = 1;
const QUORUM = 2;
const STREAM = 4;
const EXCHANGE = 8;
const QUEUE = CLASSIC | QUORUM;
const ALL = QUEUE | STREAM;
/** @type {Record<string, number>} */
const TYPES = { classic: CLASSIC, quorum: QUORUM, stream: STREAM };

/** Each `apply-to` value, with its label in RabbitMQ's UI and the object types that it covers. @type {[string, string, number][]} */
const APPLY = [
  ['all', 'Exchanges and queues', ALL | EXCHANGE],
  ['exchanges', 'Exchanges', EXCHANGE],
  ['queues', 'Queues (all types)', ALL],
  ['classic_queues', 'Classic queues', CLASSIC],
  ['quorum_queues', 'Quorum queues', QUORUM],
  ['streams', 'Streams', STREAM],
];

/**
 * Each policy key: the types that support it, whether operator policies can set it, and its description.
 * @type {[number, boolean, import('../lib/form.js').Argument][]}
 */
const KEYS = [
  [
    QUEUE,
    true,
    { key: 'message-ttl', label: 'Message TTL', type: 'number', help: 'how long a message can stay in the queue, in milliseconds' },
  ],
  [
    QUEUE,
    true,
    {
      key: 'expires',
      label: 'Auto expire',
      type: 'number',
      help: 'how long the queue can be unused before it is deleted, in milliseconds',
    },
  ],
  [QUEUE, true, { key: 'max-length', label: 'Max length', type: 'number', help: 'maximum number of ready messages' }],
  [ALL, true, { key: 'max-length-bytes', label: 'Max length bytes', type: 'number', help: 'maximum total body size of ready messages' }],
  [
    QUEUE,
    true,
    { key: 'overflow', label: 'Overflow behaviour', value: 'reject-publish', help: 'drop-head, reject-publish or reject-publish-dlx' },
  ],
  [QUEUE, false, { key: 'dead-letter-exchange', label: 'Dead letter exchange', help: 'receives rejected and expired messages' }],
  [
    QUEUE,
    false,
    { key: 'dead-letter-routing-key', label: 'Dead letter routing key', help: 'replaces the routing key of dead-lettered messages' },
  ],
  [
    QUORUM,
    true,
    {
      key: 'delivery-limit',
      label: 'Delivery limit',
      type: 'number',
      value: '20',
      help: 'maximum number of failed deliveries; -1 for no limit',
    },
  ],
  [
    QUORUM,
    false,
    { key: 'dead-letter-strategy', label: 'Dead letter strategy', value: 'at-least-once', help: 'at-most-once or at-least-once' },
  ],
  [QUORUM, true, { key: 'target-group-size', label: 'Target group size', type: 'number', help: 'number of replicas' }],
  [STREAM, false, { key: 'max-age', label: 'Max age', value: '7D', help: 'a number followed by a unit: Y, M, D, h, m or s' }],
  [
    STREAM,
    false,
    { key: 'stream-max-segment-size-bytes', label: 'Max segment size in bytes', type: 'number', help: 'maximum size of a segment file' },
  ],
  [ALL, false, { key: 'queue-leader-locator', label: 'Leader locator', value: 'balanced', help: 'client-local or balanced' }],
  [EXCHANGE | ALL, false, { key: 'alternate-exchange', label: 'Alternate exchange', help: 'receives messages that match no binding' }],
  [EXCHANGE | ALL, false, { key: 'federation-upstream', label: 'Federation upstream', help: 'name of the upstream to federate from' }],
  [
    EXCHANGE | ALL,
    false,
    {
      key: 'federation-upstream-set',
      label: 'Federation upstream set',
      value: 'all',
      help: 'name of a set of upstreams, or all for every upstream',
    },
  ],
  [
    EXCHANGE | ALL,
    false,
    {
      key: 'federation-upstream-pattern',
      label: 'Federation upstream pattern',
      help: 'regular expression that matches the names of upstreams',
    },
  ],
];
/** @type {typeof KEYS} */
const LEVERET_KEYS = [
  [
    ALL,
    true,
    {
      key: 'rewind',
      label: 'Rewind',
      type: 'number',
      value: '86400000',
      help: 'how long consumed messages are retained for a rewind, in milliseconds',
    },
  ],
  [
    ALL,
    true,
    { key: 'retention', label: 'Retention', type: 'number', help: 'how long a message is stored, consumed or not, in milliseconds' },
  ],
  [
    ALL,
    true,
    {
      key: 'deduplication',
      label: 'Deduplication',
      type: 'number',
      help: 'window in which duplicate messages are dropped, in milliseconds',
    },
  ],
  [QUEUE, false, { key: 'fair-queuing', label: 'Fair queuing', type: 'boolean', help: 'message groups (x-group-id) take turns' }],
  [QUEUE, true, { key: 'max-in-flight', label: 'Max in flight', type: 'number', help: 'unacknowledged messages of all consumers' }],
  [QUEUE, true, { key: 'max-delivery-rate', label: 'Max delivery rate', value: '100/s', help: 'such as 100/s, 20/m or 5/10s' }],
  [QUEUE, true, { key: 'max-in-flight-per-group', label: 'Max in flight per group', type: 'number', help: 'for each x-group-id' }],
  [QUEUE, true, { key: 'max-delivery-rate-per-group', label: 'Max rate per group', value: '10/s', help: 'for each x-group-id' }],
  [QUEUE, false, { key: 'message-keys', label: 'Message keys', value: 'keep-first', help: 'keep-first, keep-latest or keep-all' }],
  [
    QUEUE,
    true,
    {
      key: 'max-parts',
      label: 'Max partitions',
      type: 'number',
      help: 'broker sets over which a busy queue may be spread, which gives up its order',
    },
  ],
  [ALL, true, { key: 'home-zone', label: 'Home zone', help: 'the zone whose broker sets should hold the queue' }],
  [QUEUE, true, { key: 'failover', label: 'Failover', value: 'ordered', help: 'ordered, available or wait' }],
];

const LABELS = {
  policies: { one: 'policy', title: 'User policies', empty: 'There are no policies.' },
  'operator-policies': { one: 'operator policy', title: 'Operator policies', empty: 'There are no operator policies.' },
};

/** @param {string} id */
const applyToEntry = (id) => APPLY.find(([known]) => known === id) ?? APPLY[0];

/**
 * Whether a policy matches a queue or exchange. Returns null if the browser cannot evaluate the pattern.
 * @param {PolicyRow} policy
 * @param {Resource} resource
 */
function policyMatches(policy, resource) {
  if (!(applyToEntry(policy['apply-to'])[2] & resource.bit)) return false;
  // A policy does not apply to a queue whose type does not support one of its keys.
  const known = (/** @type {string} */ key) => KEYS.find(([, , entry]) => entry.key === key)?.[0] ?? ALL;
  if (resource.kind === 'queue' && !Object.keys(policy.definition).every((key) => known(key) & resource.bit)) return false;
  return pattern(policy.pattern)?.test(resource.name) ?? null;
}

/** Lists the queues and exchanges of a virtual host. The list can be long, so it is cached for a minute. @param {Page} page */
function inventory(page) {
  /** @type {Map<string, { at: number, read: Promise<Resource[]> }>} */
  const cache = new Map();
  /** @param {string} vhost */
  const read = async (vhost) => {
    const [queues, exchanges] = await Promise.all([
      page.api.get(path`queues/${vhost}`, { disable_stats: true, columns: 'name,type,arguments' }),
      page.api.get(path`exchanges/${vhost}`, { disable_stats: true, columns: 'name' }),
    ]);
    return [
      ...queues.map((/** @type {QueueRow} */ { name, type, arguments: declaredArguments }) => ({
        kind: 'queue',
        name,
        bit: TYPES[type ?? declaredArguments?.['x-queue-type']] ?? CLASSIC,
      })),
      ...exchanges
        .filter((/** @type {ExchangeRow} */ { name }) => name !== '')
        .map((/** @type {ExchangeRow} */ { name }) => ({ kind: 'exchange', name, bit: EXCHANGE })),
    ];
  };
  return (/** @type {string} */ vhost) => {
    const last = cache.get(vhost);
    if (last && Date.now() - last.at < 60_000) return last.read;
    const next = { at: Date.now(), read: read(vhost) };
    next.read.catch(() => cache.delete(vhost));
    cache.set(vhost, next);
    return next.read;
  };
}

/** “12 queues and 3 exchanges” @param {Resource[]} resources */
function describeCounts(resources) {
  const exchanges = resources.filter((resource) => resource.kind === 'exchange').length;
  const queues = resources.length - exchanges;
  return [queues > 0 && plural(queues, 'queue'), exchanges > 0 && plural(exchanges, 'exchange')].filter(Boolean).join(' and ');
}

/** Links to the first ten objects. @param {string} vhost @param {Resource[]} resources */
const resourceLinks = (vhost, resources) => [
  resources.slice(0, 10).map((resource, at) => [at > 0 && ', ', link(to[resource.kind](vhost, resource.name), resource.name)]),
  resources.length > 10 && ` and ${number(resources.length - 10)} more`,
];

/**
 * Shows the objects that a policy matches, and the policies that compete with it.
 * @param {PolicyRow} policy with its vhost and name
 * @param {Resource[]} all
 * @param {PolicyRow[]} others the policies of the same scope
 */
function effects(policy, all, others) {
  if (!pattern(policy.pattern)) return h('p', { class: 'hint' }, 'No preview: the browser cannot evaluate this pattern.');
  const matched = all.filter((resource) => policyMatches(policy, resource));
  if (matched.length === 0)
    return h('p', 'No existing queue or exchange matches. The policy will apply to matching ones that are declared later.');
  const competing = others
    .filter((other) => other.vhost === policy.vhost && other.name !== policy.name && other.priority >= policy.priority)
    .map((other) => ({ ...other, shared: matched.filter((resource) => policyMatches(other, resource)) }))
    .filter((other) => other.shared.length > 0);
  return [
    h('p', 'Matches ', h('strong', describeCounts(matched)), ': ', resourceLinks(policy.vhost, matched)),
    competing.map((other) => {
      const equal = other.priority === policy.priority;
      return h(
        'p',
        { key: other.name, class: equal ? 'failure' : 'hint', 'data-testid': equal ? 'equal' : 'higher' },
        equal
          ? `${other.name} has the same priority, ${other.priority}, and also matches ${describeCounts(other.shared)}. ` +
              'Only one policy applies to each: give one of the two a higher priority.'
          : `${other.name} has a higher priority, ${other.priority}, and applies to ${describeCounts(other.shared)} of these instead.`,
      );
    }),
  ];
}

/**
 * The form that adds a policy or edits an existing one.
 * @param {Page} page
 * @param {Scope} scope
 * @param {(vhost: string) => Promise<Resource[]>} loadResources
 * @param {PolicyRow} [policy]
 */
function edit(page, scope, loadResources, policy) {
  const operator = scope === 'operator-policies';
  const result = element(h('div', { class: 'notes', role: 'status', 'data-testid': 'preview' }));
  let previewKey = '';
  let timer = 0;

  /** Converts the form's input to a policy. @param {import('../lib/form.js').Values} typed @returns {any} */
  const toPolicy = ({ definition, priority, ...typed }) => ({
    vhost: policy?.vhost,
    name: policy?.name,
    ...typed,
    priority: Number(priority) || 0,
    definition: Object.fromEntries(
      definition.filter((/** @type {any} */ row) => row.key).map((/** @type {any} */ row) => [row.key, row.value]),
    ),
  });
  /** @param {PolicyRow} next */
  const updatePreview = async (next) => {
    const startedAs = previewKey;
    try {
      const [all, others] = await Promise.all([loadResources(next.vhost), page.api.get(path`${scope}/${next.vhost}`)]);
      if (startedAs === previewKey) render(result, effects(next, all, others));
    } catch (error) {
      if (!page.leaving.aborted) render(result, h('p', { class: 'hint' }, /** @type {Error} */ (error).message));
    }
  };
  /** @param {import('../lib/form.js').Values} typed */
  const preview = (typed) => {
    const next = toPolicy(typed);
    const key = JSON.stringify(next);
    if (key !== previewKey) {
      previewKey = key;
      clearTimeout(timer);
      if (next.pattern) timer = setTimeout(() => updatePreview(next), 150);
      else render(result);
    }
    return result;
  };

  return form({
    id: `${policy ? 'edit' : 'add'}-${scope}`,
    submit: policy ? `Update ${LABELS[scope].one}` : `Add / update ${LABELS[scope].one}`,
    keep: Boolean(policy),
    preview,
    fields: [
      ...(policy
        ? []
        : /** @type {import('../lib/form.js').Field[]} */ ([
            { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
            { name: 'name', label: 'Name', required: true },
          ])),
      {
        name: 'pattern',
        label: 'Pattern',
        required: true,
        value: policy?.pattern,
        hint: 'A regular expression. For example, ^orders\\. matches names that start with “orders.”.',
      },
      {
        name: 'apply-to',
        label: 'Apply to',
        kind: 'select',
        options: APPLY.filter(([id]) => !operator || !['all', 'exchanges'].includes(id) || id === policy?.['apply-to']).map(
          ([id, label]) => [id, label],
        ),
        value: policy?.['apply-to'] ?? (operator ? 'queues' : 'all'),
      },
      {
        name: 'priority',
        label: 'Priority',
        kind: 'number',
        value: String(policy?.priority ?? 0),
        hint: 'If several policies match, only the one with the highest priority applies.',
      },
      {
        name: 'definition',
        label: 'Definition',
        kind: 'arguments',
        value: policy?.definition,
        hints: (typed) =>
          [...KEYS, ...(page.leveret ? LEVERET_KEYS : [])]
            .filter(([kinds, allowed]) => kinds & applyToEntry(typed['apply-to'])[2] && (allowed || !operator))
            .map(([, , argument]) => argument),
        check: (definition) => (Object.keys(definition).length === 0 ? 'Add at least one key to the definition.' : undefined),
      },
    ],
    send: async ({ vhost = policy?.vhost, name = policy?.name, priority, ...rest }) => {
      await page.api.put(path`${scope}/${vhost}/${name}`, { ...rest, priority: priority || 0 });
      page.refresh();
      return [`The ${LABELS[scope].one} `, link(`#/${path`${scope}/${vhost}/${name}`}`, name), ' was saved.'];
    },
  });
}

/** @param {Page} page */
function list(page) {
  const loadResources = inventory(page);
  const may = { policies: page.user.can('policymaker'), 'operator-policies': page.user.can('administrator') };
  const parts = /** @type {Scope[]} */ (['policies', 'operator-policies']).map((scope) => {
    const labels = LABELS[scope];
    /** @param {PolicyRow[]} chosen */
    const remove = async (chosen) => {
      const text = [
        h('p', chosen.map((policy) => policy.name).join(', ')),
        h('p', 'Their settings will no longer apply. Where another policy matches, it applies instead.'),
      ];
      const action = `Delete ${plural(chosen.length, labels.one, scope.replace('-', ' '))}`;
      if (!(await confirm({ title: `${action}?`, text, action }))) return false;
      return act(async () => {
        for (const { vhost, name } of chosen) await page.api.delete(path`${scope}/${vhost}/${name}`);
      }, 'Policies deleted.');
    };
    const policies = table(page, {
      id: scope,
      label: scope.replace('-', ' '),
      columns: [
        { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
        { id: 'name', label: 'Name', show: ({ vhost, name }) => link(`#/${path`${scope}/${vhost}/${name}`}`, name) },
        { id: 'pattern', label: 'Pattern', show: (/** @type {PolicyRow} */ policy) => h('code', policy.pattern) },
        { id: 'apply-to', label: 'Apply to', value: (policy) => applyToEntry(policy['apply-to'])[1] },
        {
          id: 'definition',
          label: 'Definition',
          value: (policy) => JSON.stringify(policy.definition),
          show: (policy) => args(policy.definition),
        },
        { id: 'priority', label: 'Priority', number: true },
      ],
      actions: may[scope] ? [{ label: 'Delete', danger: true, run: remove }] : [],
      empty: empty(
        labels.empty,
        h(
          'p',
          { class: 'hint' },
          scope === 'policies'
            ? 'A policy sets limits, dead lettering and more for all queues and exchanges whose names match.'
            : 'An operator policy sets limits that users’ policies and arguments cannot exceed.',
        ),
      ),
    });
    return { scope, words: labels, policies, add: may[scope] && edit(page, scope, loadResources) };
  });
  return async () => {
    const rows = await Promise.all(parts.map(({ scope }) => page.api.get(page.within(scope))));
    return [
      h('h1', 'Policies'),
      parts.map(({ scope, words: labels, policies, add }, at) =>
        section(
          scope,
          labels.title,
          [
            policies.show(rows[at]),
            add &&
              h(
                'details',
                { class: 'more', 'data-testid': `add-${scope}` },
                h('summary', `Add / update ${scope === 'policies' ? 'a' : 'an'} ${labels.one}`),
                add,
              ),
          ],
          { count: rows[at].length },
        ),
      ),
    ];
  };
}

/** @param {Page} page @param {Scope} scope */
function policyPage(page, scope) {
  const { vhost, name } = page.params;
  const labels = LABELS[scope];
  const loadResources = inventory(page);
  const may = page.user.can(scope === 'policies' ? 'policymaker' : 'administrator');
  /** @type {HTMLElement | undefined} */
  let update;

  /** @param {PolicyRow} policy @param {PolicyRow[]} others */
  const remove = async (policy, others) => {
    const matched = (await loadResources(vhost)).filter((resource) => policyMatches(policy, resource));
    const next = matched.filter((resource) => others.some((other) => other.name !== name && policyMatches(other, resource)));
    const text = [
      h(
        'p',
        matched.length > 0
          ? ['Its settings will no longer apply to ', h('strong', describeCounts(matched)), '.']
          : 'No existing queue or exchange matches this policy.',
      ),
      next.length > 0 && h('p', `Another policy then applies to ${describeCounts(next)} of these.`),
    ];
    if (
      (await confirm({ title: `Delete ${name}?`, text, action: `Delete ${labels.one}` })) &&
      (await act(() => page.api.delete(path`${scope}/${vhost}/${name}`), `Policy ${name} deleted.`))
    )
      page.go('#/policies');
  };

  return async () => {
    // Read the list, because the endpoint for a single policy requires permission to change it.
    const [others, all] = await Promise.all([page.api.get(path`${scope}/${vhost}`), loadResources(vhost)]);
    const policy = others.find((/** @type {PolicyRow} */ entry) => entry.name === name);
    if (!policy) throw new ApiError(404, '', `The ${labels.one} ${name} does not exist.`);
    update ??= may ? edit(page, scope, loadResources, policy) : undefined;
    return [
      h('p', { class: 'crumbs' }, link('#/policies', 'Policies'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('div', { class: 'title' }, h('h1', name)),
      section('policy-details', scope === 'policies' ? 'Policy' : 'Operator policy', [
        facts([
          ['Virtual host', vhost],
          ['Pattern', h('code', policy.pattern)],
          ['Apply to', applyToEntry(policy['apply-to'])[1]],
          ['Definition', args(policy.definition)],
          ['Priority', String(policy.priority)],
        ]),
        h('div', { class: 'notes', 'data-testid': 'effects' }, effects(policy, all, others)),
      ]),
      update && section('policy-update', `Update this ${labels.one}`, update, { open: false }),
      may &&
        section(
          'policy-delete',
          `Delete this ${labels.one}`,
          h(
            'div',
            { class: 'buttons' },
            h(
              'button',
              { class: 'danger', 'data-testid': 'delete', onclick: () => act(() => remove(policy, others)) },
              `Delete ${labels.one}`,
            ),
          ),
          { open: false },
        ),
    ];
  };
}
