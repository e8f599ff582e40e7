// The form that creates a super stream.
import { path } from '../lib/api.js';
import { empty, link, to } from '../lib/components.js';
import { streamArguments } from '../lib/declare.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/stream/super-streams': addSuperStream } };

const MAX_PARTITIONS = 1000;

/** @param {import('../lib/page.js').Page} page */
function addSuperStream(page) {
  const vhosts = page.vhosts.filter((vhost) => page.may('configure', vhost));
  const add = form({
    id: 'add-super-stream',
    submit: 'Add super stream',
    fields: [
      {
        name: 'vhost',
        label: 'Virtual host',
        kind: 'select',
        options: vhosts,
        value: vhosts.includes(page.vhost) ? page.vhost : vhosts[0],
      },
      { name: 'name', label: 'Name', required: true },
      {
        name: 'routing',
        label: 'Partition by',
        kind: 'select',
        options: [
          ['hash', 'Hash of the routing key'],
          ['keys', 'Binding keys'],
        ],
      },
      {
        name: 'partitions',
        label: 'Partitions',
        kind: 'number',
        value: '3',
        required: true,
        when: ({ routing }) => routing === 'hash',
        check: (count) => (count < 1 || count > MAX_PARTITIONS ? 'A super stream has 1 to 1,000 partitions.' : undefined),
        hint: 'The streams are named NAME-0, NAME-1 and so on.',
      },
      {
        name: 'keys',
        label: 'Binding keys',
        required: true,
        when: ({ routing }) => routing === 'keys',
        hint: 'Separate the keys with commas. Each key gets a stream named NAME-KEY.',
      },
      { name: 'arguments', label: 'Arguments of each stream', kind: 'arguments', hints: streamArguments },
    ],
    send: async ({ vhost, name, partitions, keys, arguments: declared }) => {
      await page.api.put(path`stream/super-streams/${vhost}/${name}`, { partitions, 'binding-keys': keys, arguments: declared });
      return ['Super stream ', link(to.exchange(vhost, name), name), ' added.'];
    },
  });
  return () => [
    h('p', { class: 'crumbs' }, link('#/queues', 'Queues and Streams')),
    h('h1', 'Add a super stream'),
    h('p', { class: 'hint' }, 'A super stream is a direct exchange with one stream bound to it for each partition.'),
    h('div', { class: 'card' }, vhosts.length > 0 ? add : empty('You do not have the configure permission in any virtual host.')),
  ];
}
