// A live view of a node's log, filtered by level and text.
import { Api } from '../lib/api.js';
import { act } from '../lib/dialog.js';
import { element, h, render } from '../lib/dom.js';
import { date, number, plural } from '../lib/format.js';
import { badge, download, empty } from '../lib/components.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {LogRow & { id: number }} Line */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    { label: 'Log', href: '#/log', group: 'Cluster', order: 50, tag: 'monitoring', key: 'l', leveret: true, path: () => 'leveret/log' },
  ],
  routes: { '#/log': log },
};

const LEVELS = ['debug', 'info', 'warning', 'error'];
/** The page keeps this many lines and drops older ones. */
const LINES_MAX = 2000;
/** The long-poll timeout, in seconds. */
const POLL_SECONDS = 20;
const RETRY_DELAY = 2000;

const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY_DELAY));

/** @param {Page} page */
function log(page) {
  const nodes = [...new Set((page.overview.listeners ?? []).map((one) => one.node))];
  const [node, level, text] = ['node', 'level', 'text'].map((key) => page.query.get(key) ?? '');
  const query = { node, level, text };
  /** @type {Line[]} */
  let lines = [];
  let [next, count, missed, failure, started, paused] = ['', 0, 0, '', false, false];
  const list = element(h('ol'));
  const scroller = element(h('div', { class: 'log', tabindex: 0, role: 'log', 'aria-live': 'off', 'aria-label': 'Log lines' }, list));

  /** @param {LogPage} response */
  function append(response) {
    next = response.next;
    missed += response.missed ?? 0;
    lines = [...lines, ...response.items.map((line) => ({ ...line, id: (count += 1) }))].slice(-LINES_MAX);
    failure = '';
  }

  /** Renders the lines. It scrolls to the end only if the user is already there. */
  function draw() {
    const atBottom = scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight < 40;
    render(
      list,
      lines.map((line) =>
        h(
          'li',
          { key: line.id },
          h('time', { title: date(line.time) }, new Date(line.time).toLocaleTimeString(undefined, { hour12: false })),
          badge(line.level, line.level === 'error' || line.level === 'critical' ? 'bad' : line.level === 'warning' ? 'warn' : ''),
          h('code', line.text),
        ),
      ),
    );
    if (atBottom) scroller.scrollTop = scroller.scrollHeight;
  }

  async function follow() {
    const api = new Api(page.leaving);
    while (!page.leaving.aborted) {
      const requestedAt = Date.now();
      const before = lines.length;
      try {
        const response = await api.get('leveret/log', { ...query, after: next, wait: POLL_SECONDS, count: 500 });
        append(response);
        if (!paused && response.items.length > 0) draw();
        if (before === 0 && lines.length > 0) page.refresh();
        // Avoid a busy loop if the broker does not support long polling.
        if (response.items.length === 0 && Date.now() - requestedAt < RETRY_DELAY) await pause();
      } catch (error) {
        if (page.leaving.aborted) return;
        failure = /** @type {Error} */ (error).message;
        page.refresh();
        await pause();
      }
    }
  }

  /** @param {Record<string, string>} change */
  const applyFilter = (change) => {
    const parameters = Object.entries({ ...query, ...change }).filter(([, value]) => value !== '');
    page.go(`#/log${parameters.length > 0 ? `?${new URLSearchParams(parameters)}` : ''}`);
  };
  /** @param {string} key */
  const onFilterChange = (key) => (/** @type {Event} */ event) =>
    applyFilter({ [key]: /** @type {HTMLInputElement} */ (event.target).value });
  const togglePause = () => {
    paused = !paused;
    if (!paused) draw();
    page.refresh();
  };
  const save = () =>
    download('log.txt', lines.map((line) => `${new Date(line.time).toISOString()} [${line.level}] ${line.text}\n`).join(''), 'text/plain');
  /** Sets the node's log level. @param {Event} event */
  const setLogLevel = (event) => {
    const select = /** @type {HTMLSelectElement} */ (event.target);
    const wanted = select.value;
    select.value = '';
    act(
      () => page.api.put('leveret/log/level', { level: wanted, ...(node ? { node } : {}) }),
      `Log level set to ${wanted} until the node restarts or reloads its configuration.`,
    );
  };

  return async () => {
    if (!started) {
      append(await page.api.get('leveret/log', { ...query, count: 500 }));
      started = true;
      draw();
      // The lines have no height until they are in the document.
      requestAnimationFrame(() => (scroller.scrollTop = scroller.scrollHeight));
      follow();
    }
    return [
      h('div', { class: 'title' }, h('h1', 'Log')),
      h(
        'div',
        { class: 'card' },
        h(
          'div',
          { class: 'toolbar' },
          h('input', {
            type: 'search',
            'aria-label': 'Search the log',
            placeholder: 'Search the log',
            'data-testid': 'log-text',
            value: text,
            onchange: onFilterChange('text'),
          }),
          select(
            'level',
            'Level',
            level,
            [['', 'All levels'], ...LEVELS.slice(1).map((one) => [one, `${one} and above`])],
            onFilterChange('level'),
          ),
          nodes.length > 1 &&
            select(
              'node',
              'Node',
              node || page.overview.node,
              nodes.map((one) => [one, one]),
              onFilterChange('node'),
            ),
          h('span', { class: 'total', role: 'status' }, paused ? 'Paused. New lines are buffered.' : plural(lines.length, 'line')),
          h(
            'span',
            { class: 'tools' },
            page.user.can('administrator') &&
              select('write', 'Set the node’s log level', '', [['', 'Set log level…'], ...LEVELS.map((one) => [one, one])], setLogLevel),
            h(
              'button',
              { class: 'quiet', 'data-testid': 'log-hold', 'aria-pressed': paused, onclick: togglePause },
              paused ? 'Resume' : 'Pause',
            ),
            h('button', { class: 'quiet', 'data-testid': 'log-download', onclick: save }, 'Download'),
          ),
        ),
        failure && h('p', { class: 'failure', role: 'alert' }, `${failure} Retrying automatically.`),
        missed > 0 && h('p', { class: 'hint' }, `${number(missed)} lines were skipped.`),
        scroller,
        lines.length === 0 &&
          empty(level || text ? 'No lines match the filter. New matches appear here.' : 'The log is empty. New lines appear here.'),
      ),
    ];
  };
}

/** @param {string} id @param {string} label @param {string} value @param {string[][]} options @param {(event: Event) => void} onchange */
const select = (id, label, value, options, onchange) =>
  h(
    'select',
    { key: id, 'aria-label': label, 'data-testid': `log-${id}`, value, onchange },
    options.map(([key, optionLabel]) => h('option', { key, value: key }, optionLabel)),
  );
