// Feature flags and deprecated features.
import { path } from '../lib/api.js';
import { act, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { plural } from '../lib/format.js';
import { badge, empty, link } from '../lib/components.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/components.js').Tone} Tone */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    { label: 'Feature Flags', href: '#/feature-flags', group: 'Cluster', order: 80, tag: 'administrator' },
    { label: 'Deprecated Features', href: '#/deprecated-features', group: 'Cluster', order: 90, tag: 'administrator' },
  ],
  routes: { '#/feature-flags': flags, '#/deprecated-features': deprecated },
};

/** Links to a feature's documentation, if the broker provides a URL. @param {FeatureFlag | DeprecatedFeature} feature */
const docsLink = ({ doc_url: url }) =>
  /^https?:/.test(url ?? '') && h('a', { href: url, target: '_blank', rel: 'noreferrer' }, 'Documentation');

/** @param {FeatureFlag} flag */
const isDisabled = (flag) => flag.state === 'disabled';

/** @param {Page} page */
function flags(page) {
  const list = table(page, {
    id: 'feature-flags',
    label: 'feature flags',
    key: (/** @type {FeatureFlag} */ flag) => flag.name,
    columns: [
      { id: 'name', label: 'Name' },
      {
        id: 'state',
        label: 'State',
        show: (flag) =>
          badge(flag.state.replace('_', ' '), flag.state === 'enabled' ? 'good' : flag.state === 'unavailable' ? 'bad' : 'warn'),
      },
      {
        id: 'stability',
        label: 'Stability',
        show: (flag) => (flag.stability === 'experimental' ? badge('experimental', 'warn') : flag.stability),
      },
      { id: 'provided_by', label: 'Provided by', hidden: true },
      { id: 'desc', label: 'Description', show: (flag) => h('p', flag.desc, ' ', docsLink(flag)) },
      {
        id: 'enable',
        label: '',
        title: 'Enable',
        fixed: false,
        value: () => '',
        show: (flag) => isDisabled(flag) && h('button', { 'data-testid': 'enable', onclick: () => enable([flag]) }, 'Enable'),
      },
    ],
  });

  /** @param {FeatureFlag[]} chosen */
  async function enable(chosen) {
    const text = [
      h('p', chosen.map((flag) => flag.name).join(', ')),
      h('p', 'This cannot be undone. Nodes that run a release without this feature can no longer join the cluster.'),
      chosen.some((flag) => flag.stability === 'experimental') && h('p', h('strong', 'Do not enable experimental features in production.')),
    ];
    const action = `Enable ${plural(chosen.length, 'feature flag')}`;
    if (!(await confirm({ title: `${action}?`, text, action }))) return;
    // Enable the flags in order, because some depend on earlier ones.
    await act(async () => {
      for (const flag of chosen) await page.api.put(path`feature-flags/${flag.name}/enable`);
    }, 'Feature flags enabled.');
    page.refresh();
  }

  return async () => {
    /** @type {FeatureFlag[]} */
    const all = await page.api.get('feature-flags');
    const stable = all.filter((flag) => isDisabled(flag) && flag.stability !== 'experimental');
    return [
      h('h1', 'Feature Flags'),
      stable.length > 0
        ? h(
            'section',
            { class: 'attention', 'data-testid': 'waiting' },
            h(
              'p',
              h('strong', plural(stable.length, 'stable feature flag'), ' not enabled yet.'),
              ' Enable them when every node runs the new release.',
            ),
            h(
              'div',
              { class: 'buttons' },
              h('button', { class: 'primary', onclick: () => enable(stable) }, 'Enable all stable feature flags'),
            ),
          )
        : h('p', { class: 'hint' }, 'All stable feature flags are enabled. New flags may appear after an upgrade.'),
      // Disabled flags come first.
      list.show([...all].sort((a, b) => Number(isDisabled(b)) - Number(isDisabled(a)))),
    ];
  };
}

/** @type {Record<string, [string, Tone]>} */
const PHASES = {
  permitted_by_default: ['permitted by default', ''],
  denied_by_default: ['denied by default', 'warn'],
  disconnected: ['disconnected', 'bad'],
  removed: ['removed', 'bad'],
};

/** @param {Page} page */
function deprecated(page) {
  /** @type {Set<string>} */
  let used = new Set();
  const list = table(page, {
    id: 'deprecated-features',
    label: 'deprecated features',
    key: (/** @type {DeprecatedFeature} */ feature) => feature.name,
    columns: [
      { id: 'name', label: 'Name' },
      {
        id: 'used',
        label: 'In use',
        value: (feature) => (used.has(feature.name) ? 'in use' : ''),
        show: (feature) => used.has(feature.name) && badge('in use', 'warn'),
      },
      {
        id: 'deprecation_phase',
        label: 'Phase',
        show: (feature) => badge(...(PHASES[feature.deprecation_phase] ?? /** @type {[string, Tone]} */ ([feature.deprecation_phase, '']))),
      },
      { id: 'state', label: 'State', hidden: true },
      { id: 'desc', label: 'Description', show: (feature) => h('p', feature.desc, ' ', docsLink(feature)) },
    ],
    empty: empty('This broker reports no deprecated features.'),
  });
  return async () => {
    // RabbitMQ before 3.13 has neither endpoint.
    const [all, now] = await Promise.all([page.api.maybe('deprecated-features'), page.api.maybe('deprecated-features/used')]);
    used = new Set((now ?? []).map((/** @type {DeprecatedFeature} */ one) => one.name));
    return [
      h('h1', 'Deprecated Features'),
      used.size > 0 &&
        h(
          'p',
          h('strong', plural(used.size, 'deprecated feature')),
          ' in use. Update your applications before a future release removes support. ',
          used.has('transient_nonexcl_queues') && link('#/queues', 'Check for non-durable queues.'),
        ),
      list.show(all ?? []),
    ];
  };
}
