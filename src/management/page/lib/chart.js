// Charts of the API's samples, with the time ranges of RabbitMQ's management UI. All charts of a visit share one range and cursor.
//
// All values come from the API. The legend shows the current count or `rate`. The cursor shows one sample or, for a counter, the rate
// between two adjacent samples. Dragging over one chart zooms all of them. Cluster events (`events.js`) appear as vertical lines, and the
// charts of a single object can be pinned to the overview (`pins.js`).
import { element, h, render } from './dom.js';
import { age as ageText, bytes, COUNT_HELP, day, number, pick, plural, rate, time } from './format.js';
import { eventPoller } from './events.js';
import { glossary } from './components.js';
import { isPinned, pin } from './pins.js';
import { recall, remember } from './store.js';

/**
 * @typedef {{ timestamp: number, sample: number }} Sample
 * @typedef {{ rate?: number, samples?: Sample[] }} Details the API's `…_details`
 *
 * @typedef {object} Series
 * @property {string} label
 * @property {Details | undefined} details
 * @property {number | null} [now] the current value of a gauge, or null if unknown; a counter has none, and is shown as a rate
 * @property {string} [title]
 *
 * @typedef {{ at: number, value: number }} Point
 * @typedef {{ name: string, at: string, href: string }} ChartSubject an object's name, API path and page
 */

/**
 * Each range: its length and sample interval in seconds, as RabbitMQ's UI requests them, and its label.
 * @type {[number, number, string][]}
 */
const RANGES = [
  [60, 5, 'Last minute'],
  [600, 5, 'Last ten minutes'],
  [3600, 60, 'Last hour'],
  [28800, 600, 'Last eight hours'],
  [86400, 1800, 'Last day'],
  [604800, 1800, 'Last week'],
];
const LINES = 4;
/** Time labels include the date if the chart spans at least this many ms. */
const SHOW_DATE_FROM = 43_200_000;
/** A drag over less than this fraction of the chart's width counts as a click. */
const MIN_DRAG = 0.02;

/** The label and help text of each `message_stats` counter, as in RabbitMQ's UI. @type {Record<string, [string, string?]>} */
const COUNTERS = {
  publish: ['Publish', 'Messages received from publishers'],
  confirm: ['Publisher confirm', 'Messages confirmed to publishers'],
  deliver: ['Deliver (manual ack)', 'Messages delivered to consumers that use manual acknowledgements'],
  deliver_no_ack: ['Deliver (auto ack)', 'Messages delivered to consumers that use automatic acknowledgements'],
  ack: ['Consumer ack', 'Messages acknowledged by consumers'],
  redeliver: ['Redelivered', 'Deliveries with the redelivered flag set. They also count as deliveries or gets'],
  get: ['Get (manual ack)', 'Messages fetched with basic.get and manual acknowledgement'],
  get_no_ack: ['Get (auto ack)', 'Messages fetched with basic.get and automatic acknowledgement'],
  get_empty: ['Get (empty)', 'Calls of basic.get that found the queue empty'],
  return_unroutable: ['Unroutable (return)', 'Unroutable messages returned to the publisher because the mandatory flag was set'],
  drop_unroutable: ['Unroutable (drop)', 'Unroutable messages dropped because the mandatory flag was not set'],
  disk_reads: ['Disk read', 'Messages read from disk'],
  disk_writes: ['Disk write', 'Messages written to disk'],
};

const COUNTER_LABELS = Object.values(COUNTERS).map(([label]) => label);

/** The line style of each series. A counter has the same one in every chart of counters. @param {Series[]} series */
function lineStyles(series) {
  const styles = series.map(({ label }) => COUNTER_LABELS.indexOf(label));
  return styles.includes(-1) ? [...series.keys()] : styles;
}

/** Returns the chart series for the given counters. @param {...string} keys @returns {[string, string, string?][]} */
export const counterSeries = (...keys) => keys.map((key) => [key, ...COUNTERS[key]]);

/** Chooses the time format for a span. @param {[number, number]} span */
const timeFormatFor = ([start, end]) => (end - start < SHOW_DATE_FROM ? time : day);

/**
 * Create it once per visit.
 * @param {import('./page.js').Page} page
 * @param {'global' | 'basic'} scope `global` for totals of the node and cluster, `basic` for one queue, exchange, connection or channel
 * @param {ChartSubject} [about] the object that the charts describe, if they can be pinned
 */
export function charts(page, scope, about) {
  const retention = page.overview.sample_retention_policies?.[scope] ?? [600];
  const ranges = RANGES.filter(([seconds]) => seconds === 60 || retention.includes(seconds));
  let range = ranges.find(([seconds]) => seconds === recall(`range.${scope}`, 60)) ?? ranges[0];
  /** Time under the cursor, ms since 1970. @type {number | null} */
  let cursor = null;
  /** @type {Map<string, { root: HTMLElement, draw: () => void, series: Series[] }>} */
  const all = new Map();
  const redraw = () => all.forEach((one) => one.draw());
  /** The zoomed span, ms since 1970. @type {[number, number] | null} */
  let zoom = null;
  /** The span that the user is dragging over. @type {[number, number] | null} */
  let dragSpan = null;
  /** @type {import('./events.js').ChartEvent[]} */
  let chartEvents = [];
  const pollEvents = eventPoller(page, (found) => {
    chartEvents = found;
    redraw();
  });

  /** The API's parameters for samples, such as `query('lengths', 'msg_rates')`. @param {...string} kinds */
  function query(...kinds) {
    const [seconds, step] = range;
    pollEvents();
    return Object.fromEntries(
      kinds.flatMap((kind) => [
        [`${kind}_age`, seconds],
        [`${kind}_incr`, step],
      ]),
    );
  }

  /** The range selector. A page needs only one. */
  function selector() {
    /** @param {Event} event */
    const onchange = (event) => {
      const seconds = Number(/** @type {HTMLSelectElement} */ (event.target).value);
      range = ranges.find((one) => one[0] === seconds) ?? range;
      zoom = null;
      remember(`range.${scope}`, seconds);
      page.refresh();
    };
    return h(
      'select',
      { class: 'range', 'aria-label': 'Chart time range', 'data-testid': 'chart-range', value: zoom ? 'zoom' : range[0], onchange },
      zoom && h('option', { key: 'zoom', value: 'zoom' }, `${timeFormatFor(zoom)(zoom[0])} – ${timeFormatFor(zoom)(zoom[1])}`),
      ranges.map(([seconds, , label]) => h('option', { key: seconds, value: seconds }, label)),
    );
  }

  /** Zooms to a span. Null shows the whole range. @param {[number, number] | null} span */
  function zoomTo(span) {
    zoom = span;
    cursor = null;
    redraw();
    // The range selector shows the zoomed span too.
    page.refresh();
  }

  /**
   * Updates a chart's series and returns its element.
   * @param {string} id
   * @param {string} title
   * @param {Series[]} series
   * @param {'number' | 'bytes'} [unit]
   * @param {import('./pins.js').Pin} [pinned] the description to store if the user pins the chart
   */
  function chart(id, title, series, unit = 'number', pinned) {
    let one = all.get(id);
    if (!one) all.set(id, (one = create(id, title, unit, pinned)));
    one.series = series;
    one.draw();
    return one.root;
  }

  /** @param {string} id @param {string} title @param {'number' | 'bytes'} unit @param {import('./pins.js').Pin} [pinned] */
  function create(id, title, unit, pinned) {
    /** @type {Set<string>} */
    const hidden = new Set();
    const root = element(h('figure', { class: 'chart', 'data-testid': `chart-${id}` }));
    const one = { root, draw, series: /** @type {Series[]} */ ([]) };

    function draw() {
      const styles = lineStyles(one.series);
      const described = one.series.map((series, index) => ({ series, at: styles[index], points: pointsOf(series) }));
      // Omit the series that this broker does not report, unless that would omit all of them.
      const reported = described.filter(({ series }) => series.now !== undefined || series.details);
      const lines = reported.length > 0 ? reported : described;
      const shown = lines.filter(({ series }) => !hidden.has(series.label));
      const stamps = lines.flatMap(({ series }) => series.details?.samples?.map((sample) => sample.timestamp) ?? []);
      const last = stamps.reduce((latest, stamp) => Math.max(latest, stamp), 0) || Date.now();
      const [start, end] = zoom ?? [last - range[0] * 1000, last];
      const formatTime = timeFormatFor([start, end]);
      /** @param {{ at: number }} item */
      const inside = ({ at }) => at >= start && at <= end;
      const isRate = one.series.every((series) => series.now === undefined);
      const values = shown.flatMap(({ points }) => points.filter(inside).map(({ value }) => value));
      const top = axisMaximum(Math.max(0, ...values), unit, isRate);
      /** @param {number} value */
      const formatValue = (value) =>
        unit === 'bytes' ? bytes(value) + (isRate ? '/s' : '') : isRate ? rate(value) : number(Math.round(value));
      /** @param {number} at */
      const x = (at) => ((at - start) / (end - start)) * 1000;
      /** @param {number} value */
      const y = (value) => 200 - (value / top) * 200;
      const times = [...new Set(lines.flatMap(({ points }) => points.filter(inside).map((point) => point.at)))].sort((a, b) => a - b);
      const cursorTime = cursor === null ? null : nearest(times, cursor);
      const visibleEvents = chartEvents.filter(inside);
      const eventsAtCursor = cursorTime === null ? [] : visibleEvents.filter((event) => nearest(times, event.at) === cursorTime);
      const eventText =
        eventsAtCursor.length > 2
          ? `${eventsAtCursor[0].what}, and ${plural(eventsAtCursor.length - 1, 'more event')}`
          : eventsAtCursor.map((event) => event.what).join(', ');
      /** @param {{ series: Series, points: Point[] }} line */
      const valueAt = ({ series, points }) =>
        cursorTime === null ? currentValue(series) : points.find((point) => point.at === cursorTime)?.value;
      /** @param {{ series: Series, points: Point[] }} line */
      const valueText = (line) => {
        const value = valueAt(line);
        return value === undefined ? '–' : formatValue(value);
      };

      /** @param {number | null} at */
      const point = (at) => {
        cursor = at;
        redraw();
      };
      /** @param {PointerEvent} event */
      const timeAt = (event) => {
        const box = /** @type {HTMLElement} */ (event.currentTarget).getBoundingClientRect();
        return start + Math.min(1, Math.max(0, (event.clientX - box.left) / box.width)) * (end - start);
      };
      /** @param {PointerEvent} event */
      const onpointermove = (event) => {
        if (dragSpan) dragSpan[1] = timeAt(event);
        point(timeAt(event));
      };
      /** @param {PointerEvent} event */
      const onpointerdown = (event) => {
        // Touch input moves the cursor and does not zoom.
        if (event.button !== 0 || event.pointerType === 'touch') return;
        /** @type {HTMLElement} */ (event.currentTarget).setPointerCapture(event.pointerId);
        dragSpan = [timeAt(event), timeAt(event)];
      };
      const onpointerup = () => {
        const [from, to] = (dragSpan ?? [0, 0]).toSorted((a, b) => a - b);
        dragSpan = null;
        if (to - from > (end - start) * MIN_DRAG) zoomTo([from, to]);
      };
      /** Scales the visible span by `factor`, centred on the cursor. @param {number} factor */
      const zoomBy = (factor) => {
        const middle = cursorTime ?? (start + end) / 2;
        const half = ((end - start) * factor) / 2;
        zoomTo(2 * half >= range[0] * 1000 ? null : [middle - half, middle + half]);
      };
      /** @param {KeyboardEvent} event */
      const onkeydown = (event) => {
        const step = { ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity }[event.key];
        if (event.key === 'Escape') (zoom ? zoomTo : point)(null);
        if (event.key === '+' || event.key === '-') return zoomBy(event.key === '+' ? 0.5 : 2);
        if (step === undefined || times.length === 0) return;
        event.preventDefault();
        const from = cursorTime === null ? times.length : times.indexOf(cursorTime);
        point(times[Math.max(0, Math.min(times.length - 1, from + step))]);
      };

      const now = cursorTime ?? end;
      // The broker starts to sample an object other than a queue only when a client first requests its samples.
      const tooFewSamples = lines.every(({ points }) => points.length < 2);
      render(
        root,
        h(
          'figcaption',
          h(
            'span',
            title,
            glossary(
              title,
              lines.map((line) => line.series),
            ),
          ),
          h(
            'span',
            { class: 'when' },
            cursorTime === null
              ? lines.every(({ series }) => series.now === null)
                ? 'Unknown'
                : tooFewSamples && 'Collecting samples…'
              : [
                  formatTime(cursorTime),
                  eventText ? h('strong', ` ${eventText}`) : cursorTime < last && `, ${ageText(last - cursorTime)} ago`,
                ],
          ),
          pinned &&
            h(
              'button',
              {
                class: 'quiet pin',
                'aria-pressed': isPinned(pinned),
                title: isPinned(pinned) ? 'Remove this chart from the overview' : 'Show this chart on the overview',
                'data-testid': `pin-${id}`,
                onclick: () => {
                  pin(pinned);
                  page.refresh();
                },
              },
              isPinned(pinned) ? 'Unwatch' : 'Watch',
            ),
        ),
        h(
          'div',
          { class: 'plot' },
          h(
            'div',
            { class: 'scale', 'aria-hidden': 'true' },
            Array.from({ length: LINES + 1 }, (_, at) => h('span', formatValue((top * (LINES - at)) / LINES).replace('.0/', '/'))),
          ),
          h(
            'div',
            {
              class: 'canvas',
              tabindex: 0,
              role: 'slider',
              'aria-label': `${title}: time`,
              'aria-valuemin': start,
              'aria-valuemax': end,
              'aria-valuenow': now,
              'aria-valuetext': `${formatTime(now)}: ${shown.map((line) => `${line.series.label} ${valueText(line)}`).join(', ')}${eventText && `. ${eventText}`}`,
              onpointermove,
              onpointerdown,
              onpointerup,
              onpointercancel: () => (dragSpan = null),
              ondblclick: () => zoom && zoomTo(null),
              onpointerleave: () => !dragSpan && point(null),
              onblur: () => point(null),
              onkeydown,
            },
            h(
              'svg',
              { viewBox: '0 0 1000 200', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
              Array.from({ length: LINES + 1 }, (_, at) =>
                h('line', { class: 'grid', x1: 0, x2: 1000, y1: at * (200 / LINES), y2: at * (200 / LINES) }),
              ),
              // Draw in reverse order, so that the first series is on top.
              shown.toReversed().map(({ series, at, points }) =>
                h('path', {
                  key: series.label,
                  class: `line c${at % 8} ${at > 7 ? 'second' : ''}`,
                  d: svgPath(points.filter(inside), x, y),
                }),
              ),
              visibleEvents.map((event) =>
                h('line', {
                  key: `${event.kind} ${event.at} ${event.what}`,
                  class: `mark ${event.kind}`,
                  x1: x(event.at),
                  x2: x(event.at),
                  y1: 0,
                  y2: 200,
                }),
              ),
              dragSpan &&
                h('rect', {
                  key: 'over',
                  class: 'over',
                  x: Math.min(...dragSpan.map(x)),
                  width: Math.abs(x(dragSpan[1]) - x(dragSpan[0])),
                  y: 0,
                  height: 200,
                }),
              cursorTime !== null && h('line', { key: 'cursor', class: 'cursor', x1: x(cursorTime), x2: x(cursorTime), y1: 0, y2: 200 }),
            ),
          ),
          h(
            'div',
            { class: 'times', 'aria-hidden': 'true' },
            [start, (start + end) / 2, end].map((at) => h('span', formatTime(at))),
          ),
        ),
        h(
          'ul',
          { class: 'legend' },
          lines.map((line) => {
            const { series, at } = line;
            const off = hidden.has(series.label);
            const toggle = () => {
              if (!hidden.delete(series.label)) hidden.add(series.label);
              draw();
            };
            return h(
              'li',
              { key: series.label },
              h(
                'button',
                { 'aria-pressed': !off, title: series.title, onclick: toggle },
                h('i', { class: `c${at % 8} ${at > 7 ? 'second' : ''}` }),
                h('span', series.label),
                h('b', { 'data-series': series.label, class: valueAt(line) ? '' : 'zero' }, valueText(line)),
              ),
            );
          }),
        ),
      );
    }
    return one;
  }

  /**
   * Charts the metrics of an API object. A `counted` metric is shown as its value, and any other as a rate per second.
   * @param {string} id
   * @param {string} title
   * @param {Record<string, any>} object
   * @param {import('./pins.js').Metric[]} metrics
   * @param {string} [base] the path of the object within the API response
   */
  const metricChart = (id, title, object, metrics, base = '') =>
    chart(
      id,
      title,
      seriesOf(object, metrics),
      'number',
      about && { ...about, id, title, figures: metrics.map((one) => ({ ...one, path: base + one.path })) },
    );

  /** Charts the queued messages of a queue, a virtual host or the cluster. @param {Record<string, any>} counts */
  const lengths = (counts) =>
    metricChart('lengths', 'Queued messages', counts, [
      { label: 'Ready', path: 'messages_ready', counted: true, title: COUNT_HELP.ready },
      { label: 'Unacked', path: 'messages_unacknowledged', counted: true, title: COUNT_HELP.unacked },
      { label: 'Total', path: 'messages', counted: true, title: COUNT_HELP.total },
      ...(counts.messages_delayed > 0 ? [{ label: 'Delayed', path: 'messages_delayed', counted: true, title: COUNT_HELP.delayed }] : []),
    ]);

  /**
   * Charts the given counters of an object's `message_stats`.
   * @param {Record<string, any>} stats
   * @param {[string, string, string?][]} series key, label, title
   */
  const rates = (stats, series) =>
    metricChart(
      'rates',
      'Message rates',
      stats,
      series.map(([path, label, title]) => ({ label, path, title })),
      'message_stats.',
    );

  return { query, selector, chart, lengths, rates };
}

/** @param {Record<string, any>} object @param {import('./pins.js').Metric[]} metrics @returns {Series[]} */
export const seriesOf = (object, metrics) =>
  metrics.map(({ label, path, counted, title }) => ({
    label,
    title,
    details: pick(object, `${path}_details`),
    ...(counted ? { now: pick(object, path) ?? null } : {}),
  }));

/** A gauge's value or a counter's rate. @param {Series} series */
const currentValue = ({ now, details }) => (now === undefined ? details?.rate : now) ?? undefined;

/** Returns the points of a series, oldest first. Counters are converted to rates per second. @param {Series} series @returns {Point[]} */
function pointsOf({ details, now }) {
  const samples = (details?.samples ?? []).filter(({ sample }) => typeof sample === 'number').sort((a, b) => a.timestamp - b.timestamp);
  if (now !== undefined) return samples.map(({ timestamp, sample }) => ({ at: timestamp, value: sample }));
  return samples.slice(1).flatMap(({ timestamp, sample }, at) => {
    const before = samples[at];
    const span = timestamp - before.timestamp;
    // Two samples with the same timestamp do not define a rate.
    return span > 0 ? [{ at: timestamp, value: Math.max(0, ((sample - before.sample) * 1000) / span) }] : [];
  });
}

/** @param {Point[]} points @param {(at: number) => number} x @param {(value: number) => number} y */
const svgPath = (points, x, y) =>
  points.map(({ at, value }, index) => `${index ? 'L' : 'M'}${x(at).toFixed(1)} ${y(value).toFixed(1)}`).join('');

/** @param {number[]} times @param {number} at */
const nearest = (times, at) =>
  times.reduce((/** @type {number | null} */ best, one) => (best === null || Math.abs(one - at) < Math.abs(best - at) ? one : best), null);

/**
 * Chooses a y-axis maximum whose quarters are round numbers, and integers if the chart shows counts.
 * @param {number} max
 * @param {'number' | 'bytes'} unit
 * @param {boolean} isRate
 */
function axisMaximum(max, unit, isRate) {
  if (!(max > 0 && max < Infinity)) return LINES;
  const base = unit === 'bytes' ? 1024 ** Math.floor(Math.log(max) / Math.log(1024)) : 1;
  for (let scale = 10 ** Math.floor(Math.log10(max / base)); ; scale *= 10) {
    const tops = [1, 1.2, 1.6, 2, 2.4, 3.2, 4, 6, 8].map((step) => step * scale);
    const top = tops.find((one) => one * base >= max && (isRate || unit === 'bytes' || one % LINES === 0));
    if (top) return top * base;
  }
}
