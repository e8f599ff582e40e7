// Virtualised tables of any length. Only visible rows are in the DOM, and only the visible pages of a paginated list are loaded.
//
// Rows come from `path`, sorted and filtered by the server if it can, or from `show(rows)`. The sort order, columns and search pattern are
// remembered under `id`. Every table can export all of its rows as CSV.
import { groups, openColumnChooser } from './columns.js';
import { exportCsv } from './csv.js';
import { glossary } from './components.js';
import { toast } from './dialog.js';
import { element, h, render } from './dom.js';
import { filter } from './filter.js';
import { number, pick, plural, singular, text } from './format.js';
import { allTextOffer, cellMatches, fitsBroker, searchControls, wordFields } from './search.js';
import { compare, matcher } from './sorting.js';
import { recall, remember } from './store.js';
import { choose as chooseView } from './views.js';

/** @import { Child } from './dom.js' */
/**
 * @template [Row=unknown]
 * @typedef {object} Column
 * @property {string} id a path in the row, as the API's `sort` names it: `message_stats.publish_details.rate`
 * @property {string} label
 * @property {string} [group] a heading over several columns
 * @property {(row: Row) => unknown} [value] for sorting and CSV, instead of the value at `id`
 * @property {(value: any) => string} [format]
 * @property {(row: Row) => Child} [show] renders the cell, instead of the formatted value
 * @property {boolean} [number] right-aligned, and sorted in descending order first
 * @property {boolean} [hidden] hidden until the user selects it
 * @property {boolean} [merged] another column shows its value, so searches and CSV exports include it while it is hidden
 * @property {boolean} [sparse] shown by default only while a loaded row has a value in it
 * @property {boolean} [fixed] false disables sorting by this column
 * @property {string} [title] explains the column
 * @property {boolean} [time] holds a time, which CSV exports as ISO 8601; implied by `format: date`
 */
/**
 * @template Row
 * @typedef {object} Action an action on the selected rows
 * @property {string} label
 * @property {boolean} [danger]
 * @property {(row: Row) => boolean} [allowed] the action is offered only if this holds for every selected row
 * @property {string} [id] the test ID, for lists with several actions
 * @property {(rows: Row[]) => Promise<unknown>} run resolves to false to keep the rows selected
 */
/**
 * @template Row
 * @typedef {object} Options
 * @property {string} id
 * @property {string} label the plural name of the rows: `queues`
 * @property {Column<Row>[]} columns
 * @property {(row: Row) => string} [key] identifies a row; the default is its vhost and name
 * @property {() => string} [path] the API path of the list
 * @property {() => import('./api.js').Query} [query]
 * @property {(row: Row) => Row} [prepare] converts each row of a page that the API returns
 * @property {Child} [empty] shown when the list has no rows
 * @property {Action<Row>[]} [actions]
 * @property {string[]} [narrow] the columns that a phone shows by default
 * @property {boolean} [search] false hides the search field
 * @property {() => boolean} [searchesLocally] whether the browser must evaluate searches, because `prepare` changes the rows
 * @property {import('./filter.js').Fields} [fields] the fields that search conditions can use, as in `ready>1000`
 * @property {import('./views.js').SavedView[]} [views] built-in views, offered alongside the user's saved views
 */

const PAGE_SIZE = 100;
/** Tables with up to this many rows are rendered in full, and their rows can differ in height. */
const MAX_UNVIRTUALISED = 100;
/** Up to this many rows, the browser searches the text of the cells, and loads the whole list for that. The broker searches longer lists. */
const MAX_CELL_SEARCH = 2000;
const OVERSCAN = 12;
const PHONE = matchMedia('(max-width: 760px)');

/**
 * Create it once per visit, and place the result of `load` or `show` in the view.
 * @template [Row=any] inferred from a typed callback; a list without a generated row type stays unchecked
 * @param {import('./page.js').Page} page
 * @param {Options<Row>} options
 */
export function table(page, options) {
  const { id, label, columns, actions = [] } = options;
  const keyOf = options.key ?? ((row) => `${pick(row, 'vhost') ?? ''}/${pick(row, 'name')}`);
  let { sort, reverse } = recall(`table.${id}.sort`, { sort: '', reverse: false });
  /** @type {Record<string, boolean>} */
  const columnChoices = recall(`table.${id}.columns`, {});
  let pattern = recall(`table.${id}.pattern`, '');
  let regex = recall(`table.${id}.regex`, false);
  /** Rows by index. For a paginated list, only the loaded pages are filled. @type {Row[]} */
  let rows = [];
  /** All rows, if the whole list is held in the browser. @type {Row[] | null} */
  let local = null;
  /** Whether all rows were loaded because the server cannot evaluate the search. */
  let filteredLocally = false;
  /** Whether the user has asked the browser to search a long list. It lasts until the search changes. */
  let searchesAllText = false;
  /** The columns that the browser searches. @type {Column<Row>[]} */
  let searched = [];
  let count = 0;
  let total = 0;
  let rowHeight = 34;
  let generation = 0;
  /** @type {Set<number>} */
  const loadingPages = new Set();
  /** @type {Map<string, Row>} */
  const selected = new Map();
  /** The keys that were selected when the search last changed. @type {string[]} */
  let selectedEarlier = [];
  let timer = 0;
  let typing = 0;
  /** Column widths only grow during scrolling, so that the layout does not jump. @type {Map<string, number>} */
  const widths = new Map();

  const root = element(h('div', { class: `table table-${id}`, 'data-testid': `table-${id}` }));
  const scroller = element(
    h('div', {
      class: 'scroller',
      tabindex: 0,
      role: 'region',
      'aria-label': `List of ${label}`,
      onscroll: () => requestAnimationFrame(scrolled),
    }),
  );
  const resized = new ResizeObserver(() => {
    widths.clear();
    body();
  });
  resized.observe(scroller);
  page.leaving.addEventListener('abort', () => resized.disconnect());

  /** @param {Column<Row>} column */
  function isShown(column) {
    const fitsScreen = !options.narrow || !PHONE.matches || options.narrow.includes(column.id);
    return (
      columnChoices[column.id] ?? (!column.hidden && fitsScreen && (!column.sparse || (local ?? rows).some((row) => valueOf(column, row))))
    );
  }
  const visible = () => columns.filter(isShown);
  const included = () => columns.filter((column) => column.merged || isShown(column));
  /** The columns that the broker searches. They do not depend on the loaded rows, so that all requests of a search select the same rows. */
  const searchable = () =>
    columns.filter((column) => column.merged || (column.sparse ? columnChoices[column.id] !== false : isShown(column)));
  /** @param {Column<Row>} column @param {Row} row */
  const valueOf = (column, row) => (column.value ? column.value(row) : pick(row, column.id));

  const { prepare = (row) => row } = options;

  /** Whether the text of one of a row's cells matches. @param {Row} row @param {string} wanted */
  function rowMatches(row, wanted) {
    const matches = matcher(wanted, regex);
    return !matches || searched.some((column) => cellMatches(column, row, matches));
  }

  /** The words and conditions of a search that is not a regular expression. */
  const parseSearch = () => filter(pattern, options.fields ?? {}, { paths: wordFields(searchable()), matches: rowMatches });

  /** The search, if it has conditions. */
  function conditions() {
    const parsed = regex ? null : parseSearch();
    return parsed?.hasConditions ? parsed : null;
  }

  /** The API's `filter` for the search. Without one, the broker matches the pattern against names. */
  const brokerFilter = () => (page.leveret && !regex && pattern ? parseSearch().text : undefined);

  /** Fetches all rows, with only the fields in use if there are conditions. @param {import('./filter.js').Filter<Row> | null} parsed */
  const fetchAll = (parsed) =>
    page.api.get(/** @type {() => string} */ (options.path)(), {
      ...options.query?.(),
      columns: parsed ? [...new Set(['vhost', 'name', 'messages', ...included().map(({ id }) => id), ...parsed.paths])].join() : undefined,
    });

  const countAll = async () =>
    (await page.api.get(/** @type {() => string} */ (options.path)(), { ...options.query?.(), page: 1, page_size: 1 })).total_count;

  /** @param {number} at first page is 1 @param {number} [size] */
  const fetchPage = (at, size = PAGE_SIZE) => {
    const sent = brokerFilter();
    return page.api.get(/** @type {() => string} */ (options.path)(), {
      ...options.query?.(),
      page: at,
      page_size: size,
      name: sent === undefined ? pattern : '',
      filter: sent,
      use_regex: regex && pattern !== '' ? true : undefined,
      sort,
      sort_reverse: sort && reverse ? true : undefined,
    });
  };

  /** @param {number} from @param {Row[] | { items: Row[], total_count: number, filtered_count: number }} response */
  function storePage(from, response) {
    if (Array.isArray(response)) return void (local = response.map(prepare));
    local = null;
    total = response.total_count;
    count = response.filtered_count;
    response.items.forEach((row, at) => (rows[from + at] = prepare(row)));
    rows.length = count;
  }

  /** The index range of the visible rows. */
  function visibleRange() {
    if (count <= MAX_UNVIRTUALISED) return [0, count];
    const first = Math.max(0, Math.floor(scroller.scrollTop / rowHeight) - OVERSCAN);
    return [first, Math.min(count, first + Math.ceil((scroller.clientHeight || 600) / rowHeight) + 2 * OVERSCAN)];
  }

  /** Loads or reloads the visible rows. */
  async function load() {
    const startedAs = (generation += 1);
    const parsed = conditions();
    const needsCells = searchesAllText || options.searchesLocally?.() || !fitsBroker(brokerFilter() ?? '');
    const searchesCells = pattern && (needsCells || (!parsed && (await countAll()) <= MAX_CELL_SEARCH));
    if (startedAs !== generation) return root;
    if (searchesCells || (parsed && !page.leveret)) {
      const all = await fetchAll(searchesCells ? null : parsed);
      if (startedAs !== generation) return root;
      [local, filteredLocally] = [all.map(prepare), true];
      arrange();
      draw();
      return root;
    }
    if (filteredLocally) [local, filteredLocally] = [null, false];
    const [first, last] = visibleRange();
    const from = Math.floor(first / PAGE_SIZE);
    const to = Math.floor(Math.max(first, last - 1) / PAGE_SIZE);
    const wanted = local ? [0] : Array.from({ length: to - from + 1 }, (_, at) => from + at);
    const responses = await Promise.all(
      wanted.map((at) =>
        fetchPage(at + 1).catch((error) => {
          // The list has shrunk, and now ends before the scroll position.
          if (error.kind === 'page_out_of_range') return fetchPage(1).then((response) => ({ ...response, items: [] }));
          throw error;
        }),
      ),
    );
    if (startedAs !== generation) return root;
    rows = [];
    loadingPages.clear();
    responses.forEach((response, at) => storePage(wanted[at] * PAGE_SIZE, response));
    if (local) arrange();
    draw();
    // The user may have scrolled during the request.
    loadNearby();
    return root;
  }

  /** Sorts and filters the rows that are held in the browser. */
  function arrange() {
    const all = local ?? [];
    const by = columns.find((column) => column.id === sort);
    searched = (filteredLocally ? included() : columns).filter((column) => !column.number);
    rows = all.filter(regex ? (row) => rowMatches(row, pattern) : parseSearch().matches);
    if (by) rows.sort((a, b) => compare(valueOf(by, a), valueOf(by, b)) * (reverse ? -1 : 1));
    total = all.length;
    count = rows.length;
  }

  /** @param {Row[]} list */
  function show(list) {
    local = list;
    arrange();
    draw();
    return root;
  }

  /** Saves and applies a new sort order or search pattern. */
  async function applyQuery() {
    remember(`table.${id}.sort`, { sort, reverse });
    remember(`table.${id}.pattern`, pattern);
    remember(`table.${id}.regex`, regex);
    scroller.scrollTop = 0;
    if (options.path && (!local || filteredLocally || conditions())) {
      try {
        await load();
      } catch (error) {
        if (!page.leaving.aborted) toast(/** @type {Error} */ (error).message, 'bad');
      }
    } else {
      arrange();
      draw();
    }
  }

  /** Applies a search once the user has stopped typing. @param {{ pattern?: string, regex?: boolean }} change */
  function changeSearch(change) {
    ({ pattern, regex } = { pattern, regex, ...change });
    beginSearch();
    clearTimeout(typing);
    typing = setTimeout(applyQuery, 200);
  }

  /** Call it when the search changes. */
  function beginSearch() {
    selectedEarlier = [...selected.keys()];
    searchesAllText = false;
  }

  /** The size of the selection. It names the rows that the search hides, because an action affects them too. */
  function selectionText() {
    const listed = new Set(selectedEarlier.length > 0 ? rows.filter(Boolean).map(keyOf) : []);
    const hidden = selectedEarlier.filter((key) => selected.has(key) && !listed.has(key)).length;
    return `${number(selected.size)} selected${hidden > 0 ? `, ${number(hidden)} of them in an earlier search` : ''}`;
  }

  function searchAllText() {
    searchesAllText = true;
    applyQuery();
  }

  function scrolled() {
    if (count <= MAX_UNVIRTUALISED) return;
    body();
    // Throttle requests during scrolling.
    if (!local)
      timer ||= setTimeout(() => {
        timer = 0;
        loadNearby();
      }, 50);
  }

  /** Loads the missing pages in and near the visible range. */
  function loadNearby() {
    if (local || count <= MAX_UNVIRTUALISED) return;
    const [first, last] = visibleRange();
    const from = Math.floor(Math.max(0, first - PAGE_SIZE / 2) / PAGE_SIZE);
    for (let at = from; at * PAGE_SIZE < Math.min(count, last + PAGE_SIZE / 2); at += 1)
      if (!loadingPages.has(at) && rows[at * PAGE_SIZE] === undefined) loadPage(at);
  }

  /** Loads one page of rows. @param {number} at */
  async function loadPage(at) {
    const startedAs = generation;
    loadingPages.add(at);
    const response = await fetchPage(at + 1).catch(() => null);
    loadingPages.delete(at);
    if (startedAs !== generation || !response) return;
    storePage(at * PAGE_SIZE, response);
    body();
  }

  /** Every row, for CSV and for selecting all. */
  async function all() {
    if (local || count <= rows.filter(() => true).length) return rows;
    /** @type {Row[]} */
    const found = [];
    for (let at = 1; ; at += 1) {
      const response = await fetchPage(at, 500);
      found.push(...response.items.map(prepare));
      if (at >= response.page_count) return found;
    }
  }

  const csv = async () => exportCsv(id, included(), await all(), valueOf);

  function chooseColumns() {
    /** @param {Column<Row>} column */
    const toggle = (column) => (/** @type {Event} */ event) => {
      columnChoices[column.id] = /** @type {HTMLInputElement} */ (event.target).checked;
      remember(`table.${id}.columns`, columnChoices);
      widths.clear();
      draw();
      // A search covers only the columns that were shown.
      if (filteredLocally || pattern) page.refresh();
    };
    openColumnChooser(columns, isShown, toggle);
  }

  const views = () => {
    const now = { pattern, regex, sort, reverse, columns: { ...columnChoices } };
    chooseView(id, now, options.views ?? [], (view) => {
      ({ pattern, regex, sort, reverse } = { pattern: '', regex: false, sort, reverse, ...view });
      if (view.columns) {
        for (const key of Object.keys(columnChoices)) delete columnChoices[key];
        remember(`table.${id}.columns`, Object.assign(columnChoices, view.columns));
        widths.clear();
      }
      beginSearch();
      applyQuery();
    });
  };

  /** @param {Column<Row>} column */
  const sortBy = (column) => () => {
    reverse = sort === column.id ? !reverse : Boolean(column.number);
    sort = column.id;
    applyQuery();
  };

  function toolbar() {
    const many = total > 0 || pattern !== '';
    return h(
      'div',
      { class: 'toolbar' },
      options.search !== false && many && searchControls(options, { pattern, regex }, changeSearch),
      options.search !== false &&
        h(
          'span',
          { class: 'total', 'data-testid': `count-${id}` },
          count === total ? plural(total, singular(label), label) : `${number(count)} of ${number(total)} ${label}`,
        ),
      selected.size > 0 &&
        h(
          'span',
          { class: 'chosen' },
          selectionText(),
          actions
            .filter(({ allowed }) => !allowed || [...selected.values()].every(allowed))
            .map((action) =>
              h(
                'button',
                {
                  key: action.label,
                  class: action.danger ? 'danger' : '',
                  'data-testid': action.id ?? `action-${id}`,
                  onclick: async () => {
                    if ((await action.run([...selected.values()])) === false) return;
                    selected.clear();
                    draw();
                    page.refresh();
                  },
                },
                action.label,
              ),
            ),
        ),
      h(
        'span',
        { class: 'tools' },
        options.views && h('button', { class: 'quiet', onclick: views, 'data-testid': `views-${id}` }, 'Views'),
        h('button', { class: 'quiet', onclick: chooseColumns, 'data-testid': `columns-${id}` }, 'Columns'),
        h(
          'button',
          { class: 'quiet', 'data-testid': `csv-${id}`, onclick: () => csv().catch((error) => toast(error.message, 'bad')) },
          'CSV',
        ),
      ),
    );
  }

  function draw() {
    for (const row of rows) if (row && selected.has(keyOf(row))) selected.set(keyOf(row), row);
    // Without a search field or actions, the toolbar has only rarely used controls, so it goes below the table.
    const below = options.search === false && actions.length === 0;
    render(
      root,
      !below && toolbar(),
      count === 0
        ? h(
            'div',
            { class: 'empty' },
            total > 0 || pattern ? h('p', `No ${label} match “${pattern}”.`) : (options.empty ?? h('p', `There are no ${label}.`)),
            total > 0 && !local && (regex || parseSearch().hasWords) && allTextOffer(brokerFilter() === undefined, searchAllText),
          )
        : scroller,
      below && count > 0 && toolbar(),
    );
    body();
  }

  function head() {
    const shown = visible();
    const grouped = groups(shown);
    return h(
      'thead',
      grouped.some(([group]) => group) &&
        h(
          'tr',
          { class: 'groups', key: 'groups' },
          actions.length > 0 && h('td'),
          grouped.map(([group, members], at) =>
            group
              ? h('th', { key: at, colspan: members.length, scope: 'colgroup' }, group, glossary(group, members))
              : h('td', { key: at, colspan: members.length }),
          ),
        ),
      h(
        'tr',
        { key: 'names' },
        actions.length > 0 &&
          h(
            'th',
            { class: 'pick' },
            h('input', {
              type: 'checkbox',
              'aria-label': `Select all ${label}`,
              checked: selected.size > 0 && selected.size === count,
              onchange: async (/** @type {Event} */ event) => {
                const on = /** @type {HTMLInputElement} */ (event.target).checked;
                selected.clear();
                if (on) for (const row of await all()) selected.set(keyOf(row), row);
                draw();
              },
            }),
          ),
        shown.map((column) =>
          h(
            'th',
            {
              key: column.id,
              scope: 'col',
              class: column.number ? 'number' : '',
              title: column.title,
              'data-column': column.id,
              'aria-sort': sort === column.id ? (reverse ? 'descending' : 'ascending') : undefined,
              style: widths.has(column.id) ? { 'min-width': `${widths.get(column.id)}px` } : undefined,
            },
            column.fixed === false ? column.label : h('button', { onclick: sortBy(column) }, column.label),
          ),
        ),
      ),
    );
  }

  function body() {
    if (count === 0) return;
    const shown = visible();
    const [first, last] = visibleRange();
    const long = count > MAX_UNVIRTUALISED;
    const columnCount = shown.length + (actions.length > 0 ? 1 : 0);
    /** @param {string} key @param {number} missing */
    const gap = (key, missing) =>
      missing > 0 &&
      h(
        'tr',
        { class: 'gap', key, 'aria-hidden': 'true' },
        h('td', { colspan: columnCount, style: { height: `${missing * rowHeight}px` } }),
      );
    const lines = [];
    for (let at = first; at < last; at += 1) {
      const row = rows[at];
      lines.push(
        row === undefined
          ? h('tr', { key: `?${at}` }, h('td', { colspan: columnCount, class: 'waiting' }, '…'))
          : line(row, shown, at, long),
      );
    }
    render(
      scroller,
      h(
        'table',
        { 'aria-rowcount': long ? count + 1 : undefined },
        head(),
        h('tbody', gap('above', first), lines, gap('below', count - last)),
      ),
    );
    scroller.classList.toggle('long', long);
    if (!long) return;
    const real = /** @type {HTMLElement | null} */ (scroller.querySelector('tbody tr:not(.gap)'));
    if (real?.offsetHeight) rowHeight = real.getBoundingClientRect().height;
    for (const cell of /** @type {NodeListOf<HTMLElement>} */ (scroller.querySelectorAll('th[data-column]'))) {
      const column = /** @type {string} */ (cell.dataset.column);
      if (cell.offsetWidth > (widths.get(column) ?? 0)) widths.set(column, cell.offsetWidth);
    }
  }

  /** @param {Row} row @param {Column<Row>[]} shown @param {number} at @param {boolean} long */
  function line(row, shown, at, long) {
    const key = keyOf(row);
    return h(
      'tr',
      { key, 'aria-rowindex': long ? at + 2 : undefined, 'aria-selected': actions.length > 0 ? selected.has(key) : undefined },
      actions.length > 0 &&
        h(
          'td',
          { class: 'pick' },
          h('input', {
            type: 'checkbox',
            'aria-label': `Select ${pick(row, 'name') ?? key}`,
            checked: selected.has(key),
            onchange: (/** @type {Event} */ event) => {
              if (/** @type {HTMLInputElement} */ (event.target).checked) selected.set(key, row);
              else selected.delete(key);
              draw();
            },
          }),
        ),
      shown.map((column) =>
        h(
          'td',
          { key: column.id, 'data-cell': column.id, class: column.number ? (valueOf(column, row) ? 'number' : 'number zero') : '' },
          cell(column, row),
        ),
      ),
    );
  }

  /** @param {Column<Row>} column @param {Row} row */
  function cell(column, row) {
    if (column.show) return column.show(row);
    const value = valueOf(column, row);
    return column.format ? column.format(value) : column.number ? number(value) : text(value);
  }

  return { load, show, selected };
}
