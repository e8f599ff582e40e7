// A live view of a node's log, filtered by level and text.
import { Api } from '../lib/api.js';
import { act } from '../lib/dialog.js';
import { element, h, render } from '../lib/dom.js';
import { date, number, plural } from '../lib/format.js';
import { badge, download, empty } from '../lib/parts.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {{ id: number, time: number, level: string, text: string }} Line */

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
const WAIT = 20;
const AGAIN = 2000;

const pause = () => new Promise((resolve) => setTimeout(resolve, AGAIN));

/** @param {Page} page */
function log(page) {
  const nodes = [...new Set((page.overview.listeners ?? []).map((/** @type {any} */ one) => one.node))];
  const [node, level, text] = ['node', 'level', 'text'].map((key) => page.query.get(key) ?? '');
  const query = { node, level, text };
  /** @type {Line[]} */
  let lines = [];
  let [next, count, missed, failure, begun, held] = ['', 0, 0, '', false, false];
  const list = element(h('ol'));
  const scroller = element(h('div', { class: 'log', tabindex: 0, role: 'log', 'aria-live': 'off', 'aria-label': 'Log lines' }, list));

  /** @param {any} answer */
  function take(answer) {
    next = answer.next;
    missed += answer.missed ?? 0;
    lines = [...lines, ...answer.items.map((/** @type {any} */ line) => ({ ...line, id: (count += 1) }))].slice(-LINES_MAX);
    failure = '';
  }

  /** Renders the lines. It scrolls to the end only if the user is already there. */
  function draw() {
    const below = scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight < 40;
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
    if (below) scroller.scrollTop = scroller.scrollHeight;
  }

  async function follow() {
    const api = new Api(page.leaving);
    while (!page.leaving.aborted) {
      const asked = Date.now();
      const before = lines.length;
      try {
        const answer = await api.get('leveret/log', { ...query, after: next, wait: WAIT, count: 500 });
        take(answer);
        if (!held && answer.items.length > 0) draw();
        if (before === 0 && lines.length > 0) page.refresh();
        // Avoid a busy loop if the broker does not support long polling.
        if (answer.items.length === 0 && Date.now() - asked < AGAIN) await pause();
      } catch (error) {
        if (page.leaving.aborted) return;
        failure = /** @type {Error} */ (error).message;
        page.refresh();
        await pause();
      }
    }
  }

  /** @param {Record<string, string>} change */
  const look = (change) => {
    const given = Object.entries({ ...query, ...change }).filter(([, value]) => value !== '');
    page.go(`#/log${given.length > 0 ? `?${new URLSearchParams(given)}` : ''}`);
  };
  /** @param {string} key */
  const chosen = (key) => (/** @type {Event} */ event) => look({ [key]: /** @type {HTMLInputElement} */ (event.target).value });
  const hold = () => {
    held = !held;
    if (!held) draw();
    page.refresh();
  };
  const save = () =>
    download('log.txt', lines.map((line) => `${new Date(line.time).toISOString()} [${line.level}] ${line.text}\n`).join(''), 'text/plain');
  /** Sets the node's log level. @param {Event} event */
  const write = (event) => {
    const select = /** @type {HTMLSelectElement} */ (event.target);
    const wanted = select.value;
    select.value = '';
    act(
      () => page.api.put('leveret/log/level', { level: wanted, ...(node ? { node } : {}) }),
      `Log level set to ${wanted} until the node restarts or reloads its configuration.`,
    );
  };

  return async () => {
    if (!begun) {
      take(await page.api.get('leveret/log', { ...query, count: 500 }));
      begun = true;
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
            onchange: chosen('text'),
          }),
          select(
            'level',
            'Level',
            level,
            [['', 'All levels'], ...LEVELS.slice(1).map((one) => [one, `${one} and above`])],
            chosen('level'),
          ),
          nodes.length > 1 &&
            select(
              'node',
              'Node',
              node || page.overview.node,
              /** @type {string[]} */ (nodes).map((one) => [one, one]),
              chosen('node'),
            ),
          h('span', { class: 'total', role: 'status' }, held ? 'Paused. New lines are buffered.' : plural(lines.length, 'line')),
          h(
            'span',
            { class: 'tools' },
            page.user.can('administrator') &&
              select('write', 'Set the node’s log level', '', [['', 'Set log level…'], ...LEVELS.map((one) => [one, one])], write),
            h('button', { class: 'quiet', 'data-testid': 'log-hold', 'aria-pressed': held, onclick: hold }, held ? 'Resume' : 'Pause'),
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
    options.map(([key, words]) => h('option', { key, value: key }, words)),
  );
