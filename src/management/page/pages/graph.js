// A graph of exchanges, bindings, queues and consumers, with dead ends highlighted.
//
// The columns from left to right are exchanges (by depth), queues and clients. Queues that would be drawn identically are collapsed into
// one expandable box, so that hundreds of queues stay readable.
import { path } from '../lib/api.js';
import { element, h, render } from '../lib/dom.js';
import { number, plural, queueContents, rate } from '../lib/format.js';
import { empty, link, to } from '../lib/components.js';
import { isUnavailable } from '../lib/outage.js';
import { applicationName } from './connections.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Routing Graph', href: '#/graph', group: 'Messages', order: 90, key: 't' }],
  routes: { '#/graph': graph },
};

/**
 * @typedef {object} Vertex
 * @property {string} id
 * @property {'exchange' | 'queue' | 'client'} kind
 * @property {string} name
 * @property {string} note the text below the name
 * @property {'' | 'warn' | 'bad'} tone anything but '' marks a dead end
 * @property {string} [href]
 * @property {number} column
 * @property {Vertex[]} [members] the queues that a collapsed box represents
 * @property {number} x
 * @property {number} y
 *
 * @typedef {object} Edge
 * @property {string} from
 * @property {string} to
 * @property {'' | 'dead' | 'alternate'} kind `dead` leads from a queue to its dead letter exchange
 * @property {string[]} keys
 * @property {number} flow an upper bound in messages per second: the lower of the source's outgoing rate and the target's incoming rate
 *
 * @typedef {{ vertices: Vertex[], edges: Edge[] }} Graph
 */

/** The maximum number of queues to draw. If there are more, the search selects among them. */
const MAX_QUEUES = 500;
/** Graphs with up to this many boxes have room for routing keys. */
const SMALL_GRAPH = 40;
/** The minimum number of similar queues that collapse into one box. */
const MIN_GROUP = 3;
/** The space around the graph for the focus outline. */
const MARGIN = 4;
/** The space above the columns for their headings. */
const TOP = 28;
/** Long lists are cached for this many ms, instead of being loaded on every refresh. */
const CACHE_MS = 30_000;

/** @param {Page} page */
function graph(page) {
  /** @type {Graph} */
  let all = { vertices: [], edges: [] };
  let total = 0;
  let pattern = '';
  let deadEndsOnly = false;
  let typing = 0;
  /** The ID of the hovered or focused box. */
  let hovered = '';
  /** The groups that the user has expanded. @type {Set<string>} */
  const opened = new Set();
  /** @type {Map<string, { at: number, rows: any[] }>} */
  const cache = new Map();
  const root = element(h('div', { class: 'graph', 'data-testid': 'graph' }));
  const resized = new ResizeObserver(() => draw());
  resized.observe(root);
  page.leaving.addEventListener('abort', () => resized.disconnect());

  /** @param {string} where @param {string} columns */
  async function read(where, columns) {
    const before = cache.get(where);
    if (before && before.rows.length > 2000 && Date.now() - before.at < CACHE_MS) return before.rows;
    const rows = await page.api.get(where, { columns });
    cache.set(where, { at: Date.now(), rows });
    return rows;
  }

  function draw() {
    const wanted = pattern.toLowerCase();
    const chosen = all.vertices.filter(({ tone, name }) => (!deadEndsOnly || tone) && (!wanted || name.toLowerCase().includes(wanted)));
    const near =
      deadEndsOnly || wanted
        ? reach(
            all.edges,
            chosen.map(({ id }) => id),
          )
        : null;
    const seen = near ? all.vertices.filter(({ id }) => near.has(id)) : all.vertices;
    const { vertices, edges } = collapse(seen, all.edges, opened);
    const size = layout(vertices, edges, (root.clientWidth || 960) - 2 * MARGIN);
    const lit = hovered && vertices.some(({ id }) => id === hovered) ? reach(edges, [hovered]) : null;
    const small = vertices.length <= SMALL_GRAPH;
    render(
      root,
      vertices.length === 0
        ? empty(
            all.vertices.length > 0 ? 'Nothing matches the filter.' : 'There are no queues yet.',
            all.vertices.length === 0 && link('#/queues', 'Add a queue'),
          )
        : h(
            'div',
            { class: small ? 'plane roomy' : 'plane', style: { width: `${size.width}px`, height: `${size.height}px` } },
            h(
              'svg',
              { width: size.width, height: size.height, 'aria-hidden': 'true' },
              size.lines.map((one) => line(one, size, lit)),
              small && size.lines.map((one) => keysOf(one, size, lit)),
            ),
            size.heads.map(({ x, text }) => text && h('h2', { key: x, style: { left: `${x}px` } }, text)),
            // Render in reading order, which is also the tab order.
            vertices.sort((a, b) => a.column - b.column || a.y - b.y).map((vertex) => box(vertex, size, lit)),
          ),
    );
  }

  /** @param {Vertex} vertex @param {Size} size @param {Set<string> | null} lit */
  function box(vertex, size, lit) {
    const { id, members } = vertex;
    const toggle = () => {
      if (!opened.delete(id)) opened.add(id);
      draw();
    };
    /** @param {string} where */
    const point = (where) => () => {
      if (hovered === where) return;
      hovered = where;
      draw();
    };
    return h(
      members ? 'button' : 'a',
      {
        key: id,
        href: members ? undefined : vertex.href,
        'aria-expanded': members && opened.has(id),
        class: ['spot', vertex.kind, vertex.tone, members && 'many', lit && !lit.has(id) && 'dim'].filter(Boolean).join(' '),
        title: `${vertex.name}\n${vertex.note}`,
        style: { left: `${vertex.x}px`, top: `${vertex.y}px`, width: `${size.box}px`, height: `${size.tall}px` },
        onclick: members ? toggle : undefined,
        onpointerenter: point(id),
        onpointerleave: point(''),
        onfocus: point(id),
        onblur: point(''),
        'data-testid': `spot-${vertex.kind}`,
      },
      h('b', vertex.name),
      ' ',
      h('span', vertex.note),
    );
  }

  /** @param {Event} event */
  const searched = (event) => {
    pattern = /** @type {HTMLInputElement} */ (event.target).value;
    clearTimeout(typing);
    // If there are more queues than can be drawn, the broker runs the search.
    typing = setTimeout(() => (total > MAX_QUEUES ? page.refresh() : draw()), 200);
  };

  return async () => {
    const [queues, exchanges, bindings, consumers = [], connections = []] = await Promise.all([
      page.api.get(page.within('queues'), {
        page: 1,
        page_size: MAX_QUEUES,
        name: total > MAX_QUEUES ? pattern : '',
        columns:
          'vhost,name,type,state,messages,messages_delayed,consumers,subscription,arguments,effective_policy_definition,' +
          'message_stats.publish_details.rate,message_stats.deliver_get_details.rate',
      }),
      read(
        page.within('exchanges'),
        'vhost,name,type,arguments,message_stats.publish_in_details.rate,message_stats.publish_out_details.rate',
      ),
      read(page.within('bindings'), 'vhost,source,destination,destination_type,routing_key'),
      page.secondary('consumers', () => read(page.within('consumers'), 'queue,channel_details')),
      page.secondary('connections', () =>
        read(page.vhost ? path`vhosts/${page.vhost}/connections` : 'connections', 'name,user_provided_name'),
      ),
    ]);
    total = queues.total_count;
    all = model(queues.items, exchanges, bindings, consumers, connections);
    const ends = all.vertices.filter(({ tone }) => tone).length;
    draw();
    return [
      h('h1', 'Routing Graph'),
      h(
        'div',
        { class: 'table' },
        h(
          'div',
          { class: 'toolbar' },
          h('input', {
            type: 'search',
            placeholder: total > MAX_QUEUES ? 'Search queues' : 'Search by name',
            'aria-label': 'Search the graph',
            'data-testid': 'search-graph',
            spellcheck: 'false',
            oninput: searched,
          }),
          h(
            'label',
            { class: 'check' },
            h('input', {
              type: 'checkbox',
              'data-testid': 'dead-ends',
              onchange: (/** @type {Event} */ event) => {
                deadEndsOnly = /** @type {HTMLInputElement} */ (event.target).checked;
                draw();
              },
            }),
            ` Only dead ends (${number(ends)})`,
          ),
          queues.filtered_count > MAX_QUEUES &&
            h('span', { class: 'total' }, `Showing ${MAX_QUEUES} of ${plural(queues.filtered_count, 'queue')}. Search to find others.`),
          h('span', { class: 'total tools' }, '━ thicker: higher rate ╌╌ dead letters, alternate exchanges'),
        ),
        root,
      ),
    ];
  };
}

/** @param {QueueRow[]} queues @param {ExchangeRow[]} exchanges @param {BindingRow[]} bindings @param {ConsumerRow[]} consumers @param {ConnectionRow[]} connections @returns {Graph} */
function model(queues, exchanges, bindings, consumers, connections) {
  /** @type {Map<string, Edge>} */
  const edges = new Map();
  /** @param {string} from @param {string} to_ @param {Edge['kind']} kind @param {string} [key] */
  const connect = (from, to_, kind, key) => {
    const id = JSON.stringify([from, to_, kind]);
    const edge = edges.get(id) ?? { from, to: to_, kind, keys: [], flow: 0 };
    if (key) edge.keys.push(key);
    edges.set(id, edge);
  };
  /** @param {string} kind @param {string} vhost @param {string} name */
  const idOf = (kind, vhost, name) => JSON.stringify([kind, vhost, name]);
  const known = new Set([
    ...queues.map((one) => idOf('queue', one.vhost, one.name)),
    ...exchanges.map((one) => idOf('exchange', one.vhost, one.name)),
  ]);
  for (const one of bindings) {
    const end = idOf(one.destination_type, one.vhost, one.destination);
    if (one.source !== '' && known.has(end)) connect(idOf('exchange', one.vhost, one.source), end, '', one.routing_key);
  }
  const bound = new Set([...edges.values()].map((edge) => edge.to));
  const clients = clientsOf(consumers, connections, (vhost, queue, client) => {
    const from = idOf('queue', vhost, queue);
    if (known.has(from)) connect(from, client, '');
    return known.has(from);
  });
  /** @type {Vertex[]} */
  const vertices = queues.map((queue) => {
    const id = idOf('queue', queue.vhost, queue.name);
    // Every queue is bound to the default exchange. Draw that binding only if the queue has no other.
    if (!bound.has(id)) connect(idOf('exchange', queue.vhost, ''), id, '');
    const dead = queue.arguments?.['x-dead-letter-exchange'] ?? queue.effective_policy_definition?.['dead-letter-exchange'];
    if (dead !== undefined) connect(id, idOf('exchange', queue.vhost, dead), 'dead');
    const available = !isUnavailable(queue);
    const deserted = available && !queue.consumers && !queue.subscription && queue.messages > 0 && queue.type !== 'stream';
    const count = deserted ? `${number(queue.messages)} waiting` : queueContents(queue);
    const contents = queue.consumers ? count : `${count}, ${queue.subscription ? 'subscription' : 'no consumers'}`;
    return vertex(id, 'queue', queue.name, available ? contents : 'unavailable', deserted ? 'warn' : '', to.queue(queue.vhost, queue.name));
  });
  for (const one of exchanges) {
    const other = one.arguments?.['alternate-exchange'];
    if (other !== undefined) connect(idOf('exchange', one.vhost, one.name), idOf('exchange', one.vhost, other), 'alternate');
  }
  const [leaves, reached] = [new Set(), new Set()];
  for (const { from, to: end } of edges.values()) {
    leaves.add(from);
    reached.add(end);
  }
  for (const { vhost, name, type, message_stats: stats } of exchanges) {
    const id = idOf('exchange', vhost, name);
    const [into, out] = [stats?.publish_in_details?.rate ?? 0, stats?.publish_out_details?.rate ?? 0];
    const used = leaves.has(id) || reached.has(id) || into > 0;
    // Show predeclared exchanges only if they are in use.
    if (!used && (name === '' || name.startsWith('amq.'))) continue;
    const lost = into > 0 && out === 0;
    const nowhere = !leaves.has(id) && name !== '';
    const note = lost ? `${rate(into)} unroutable` : nowhere ? 'no bindings' : into > 0 ? `${type}, ${rate(into)}` : type;
    vertices.push(vertex(id, 'exchange', name || '(AMQP default)', note, lost ? 'bad' : nowhere ? 'warn' : '', to.exchange(vhost, name)));
  }
  addVhostLabels(vertices);
  vertices.push(...clients);
  const ids = new Set(vertices.map(({ id }) => id));
  // A dead letter exchange may not exist, in which case its messages are dropped.
  for (const edge of edges.values()) {
    if (ids.has(edge.to)) continue;
    const [, vhost, name] = JSON.parse(edge.to);
    ids.add(edge.to);
    vertices.push(vertex(edge.to, 'exchange', name, 'missing: messages are dropped', 'bad', to.exchange(vhost, name)));
  }
  setRates(edges.values(), queues, exchanges);
  return { vertices, edges: [...edges.values()].filter(({ from }) => ids.has(from)) };
}

/** Adds the virtual host to boxes with the same name, such as the default exchanges. @param {Vertex[]} vertices */
function addVhostLabels(vertices) {
  for (const same of Map.groupBy(vertices, (one) => `${one.kind} ${one.name}`).values())
    if (same.length > 1) for (const one of same) one.note += ` · ${JSON.parse(one.id)[1]}`;
}

/** Sets the message rate of each edge. @param {Iterable<Edge>} edges @param {QueueRow[]} queues @param {ExchangeRow[]} exchanges */
function setRates(edges, queues, exchanges) {
  /** The incoming and outgoing rate of each vertex. @type {Map<string, [number, number]>} */
  const flows = new Map();
  /** @param {string} kind @param {(QueueRow | ExchangeRow)[]} rows @param {string} into @param {string} out */
  const note = (kind, rows, into, out) => {
    for (const { vhost, name, message_stats: stats = {} } of rows)
      flows.set(JSON.stringify([kind, vhost, name]), [stats[into]?.rate ?? 0, stats[out]?.rate ?? 0]);
  };
  note('queue', queues, 'publish_details', 'deliver_get_details');
  note('exchange', exchanges, 'publish_in_details', 'publish_out_details');
  for (const edge of edges) if (edge.kind === '') edge.flow = Math.min(flows.get(edge.from)?.[1] ?? 0, flows.get(edge.to)?.[0] ?? Infinity);
}

/** @param {string} id @param {Vertex['kind']} kind @param {string} name @param {string} note @param {Vertex['tone']} tone @param {string} href @returns {Vertex} */
const vertex = (id, kind, name, note, tone, href) => ({ id, kind, name, note, tone, href, column: 0, x: 0, y: 0 });

/**
 * Groups consumers into clients: by application name, or by user and host if the connection has no name.
 * @param {ConsumerRow[]} consumers
 * @param {ConnectionRow[]} connections
 * @param {(vhost: string, queue: string, client: string) => boolean} connect returns false if the queue is not drawn
 */
function clientsOf(consumers, connections, connect) {
  const named = new Map(connections.map((one) => [one.name, applicationName(one)]));
  /** @type {Map<string, { name: string, count: number, connections: Set<string>, by: Record<string, string> }>} */
  const found = new Map();
  for (const { queue, channel_details: channel } of consumers) {
    const { user = 'unknown user', peer_host: host = '', connection_name: connection = '' } = channel ?? {};
    const appName = named.get(connection);
    const name = appName || `${user} at ${host || 'unknown host'}`;
    const id = JSON.stringify(['client', '', name]);
    if (!queue?.name || !connect(queue.vhost, queue.name, id)) continue;
    const by = appName ? { by: 'name', of: appName } : { by: 'host', of: host };
    const client = found.get(id) ?? { name, count: 0, connections: new Set(), by };
    client.count += 1;
    client.connections.add(connection);
    found.set(id, client);
  }
  return [...found].map(([id, { name, count, connections: own, by }]) => {
    const [first] = own;
    const href = own.size === 1 && first ? to.connection(first) : `#/connections?${new URLSearchParams(by)}`;
    return vertex(id, 'client', name, plural(count, 'consumer'), '', href);
  });
}

/** Returns the given vertices, and all vertices upstream and downstream of them. @param {Edge[]} edges @param {string[]} ids */
function reach(edges, ids) {
  const found = new Set(ids);
  for (const [near, far] of /** @type {['from' | 'to', 'from' | 'to'][]} */ ([
    ['from', 'to'],
    ['to', 'from'],
  ])) {
    /** @type {Map<string, string[]>} */
    const next = new Map();
    for (const edge of edges) next.set(edge[near], [...(next.get(edge[near]) ?? []), edge[far]]);
    const seen = new Set(ids);
    for (const id of seen) for (const other of next.get(id) ?? []) seen.add(other);
    for (const id of seen) found.add(id);
  }
  return found;
}

/**
 * Collapses queues that have the same edges and the same tone.
 * @param {Vertex[]} vertices
 * @param {Edge[]} edges
 * @param {Set<string>} opened
 * @returns {Graph}
 */
function collapse(vertices, edges, opened) {
  const ids = new Set(vertices.map(({ id }) => id));
  const drawn = edges.filter(({ from, to: end }) => ids.has(from) && ids.has(end));
  if (vertices.length <= SMALL_GRAPH) return { vertices: vertices.map((one) => ({ ...one })), edges: drawn };
  /** @type {Map<string, string[]>} */
  const ends = new Map();
  for (const { from, to: end, kind } of drawn) {
    ends.set(from, [...(ends.get(from) ?? []), `>${kind}${end}`]);
    ends.set(end, [...(ends.get(end) ?? []), `<${kind}${from}`]);
  }
  const similar = Map.groupBy(
    vertices.filter(({ kind }) => kind === 'queue'),
    ({ id, tone }) => JSON.stringify([tone, ...(ends.get(id) ?? []).sort()]),
  );
  /** Maps each collapsed queue to its group's box. @type {Map<string, string>} */
  const inside = new Map();
  const shown = vertices.filter(({ kind }) => kind !== 'queue').map((one) => ({ ...one }));
  for (const [key, members] of similar) {
    const open = opened.has(key);
    if (members.length < MIN_GROUP || open) shown.push(...members.map((one) => ({ ...one })));
    if (members.length < MIN_GROUP) continue;
    const [first] = members;
    const names = members.map(({ name }) => name).sort();
    const prefix = commonPrefix(names[0], names[names.length - 1]).replace(/[.:_-]$/, '');
    shown.push({
      ...first,
      id: key,
      name: open ? `Collapse ${plural(members.length, 'queue')}` : plural(members.length, 'queue'),
      note: open ? `${prefix}…` : prefix ? `${prefix}…` : `${names[0]}, ${names[1]}…`,
      members,
    });
    if (!open) for (const { id } of members) inside.set(id, key);
  }
  /** @type {Map<string, Edge>} */
  const merged = new Map();
  for (const edge of drawn) {
    const [from, end] = [inside.get(edge.from) ?? edge.from, inside.get(edge.to) ?? edge.to];
    const key = JSON.stringify([from, end, edge.kind]);
    merged.set(key, { ...edge, from, to: end, flow: edge.flow + (merged.get(key)?.flow ?? 0) });
  }
  return { vertices: shown, edges: [...merged.values()] };
}

/** The common prefix of two strings. @param {string} a @param {string} b */
function commonPrefix(a, b) {
  let length = 0;
  while (length < a.length && a[length] === b[length]) length += 1;
  return a.slice(0, length);
}

const HEADS = { exchange: 'Exchanges', queue: 'Queues', client: 'Clients' };

/**
 * @typedef {{ edge: Edge, from: Vertex, to: Vertex, slots: Slot[], share: number }} Line `share` is the end's position on the target box's side,
 *   0 to 1
 * @typedef {{ width: number, height: number, box: number, tall: number, heads: { x: number, text: string }[], lines: Line[] }} Size
 *
 * @typedef {{ x: number, y: number, high: number }} Slot a position in a column, taken by a box or by lines that pass through
 */

/** Lays out the graph, placing each vertex near its neighbours. @param {Vertex[]} vertices @param {Edge[]} edges @param {number} width @returns {Size} */
function layout(vertices, edges, width) {
  const lines = linesOf(vertices, edges);
  const last = Math.max(0, ...vertices.map(({ column }) => column));
  const between = Math.max(1, last);
  const small = vertices.length <= SMALL_GRAPH;
  const box = Math.max(150, Math.min(small ? 210 : 300, (width - between * 80) / (last + 1)));
  const gap = Math.max(80, Math.min(240, (width - (last + 1) * box) / between));
  const tall = small ? 46 : 28;
  const space = small ? 16 : 6;

  /** The slots of each column, from top to bottom. @type {Slot[][]} */
  const columns = Array.from({ length: last + 1 }, () => []);
  /** @type {Map<Slot, Slot[]>} */
  const near = new Map();
  /** @type {Map<string, Slot>} */
  const slots = new Map();
  /** @type {Map<Vertex, Slot>} */
  const own = new Map();
  /** @param {number} column @param {number} high */
  const put = (column, high) => {
    const slot = { x: column * (box + gap), y: columns[column].length * (tall + space), high };
    columns[column].push(slot);
    near.set(slot, []);
    return slot;
  };
  for (const item of vertices.toSorted((a, b) => a.name.localeCompare(b.name, undefined, { numeric: true })))
    own.set(item, put(item.column, tall));
  for (const one of lines) {
    const { edge, from, to: end } = one;
    const step = Math.sign(end.column - from.column);
    let before = /** @type {Slot} */ (own.get(from));
    for (let column = from.column + step; step !== 0 && column !== end.column; column += step) {
      // Lines from the same exchange, or back to the same exchange, share a slot.
      const key = JSON.stringify([step > 0 ? edge.from : edge.to, step, column]);
      const slot = slots.get(key) ?? put(column, 4);
      slots.set(key, slot);
      one.slots.push(slot);
      near.get(before)?.push(slot);
      near.get(slot)?.push(before);
      before = slot;
    }
    const target = /** @type {Slot} */ (own.get(end));
    if (step <= 0 && one.slots.length === 0) continue;
    near.get(before)?.push(target);
    near.get(target)?.push(before);
  }

  const height = Math.max(...columns.map((members) => members.reduce((sum, { high }) => sum + high + space, 0)));
  for (let round = 0; round < 12; round += 1)
    for (const members of round % 2 ? columns : columns.toReversed()) relax(members, near, height, space);
  for (const [item, { x, y }] of own) [item.x, item.y] = [x, y + TOP];
  for (const slot of slots.values()) slot.y += TOP;
  spreadEnds(lines);
  const heads = columns.map((_, at) => {
    /** @param {number} column */
    const kind = (column) => vertices.find((one) => one.column === column)?.kind;
    return { x: at * (box + gap), text: kind(at) === kind(at - 1) ? '' : HEADS[kind(at) ?? 'queue'] };
  });
  return { width: (last + 1) * (box + gap) - gap, height: height + TOP, box, tall, heads, lines };
}

/** Assigns each vertex to a column, and returns a line for each edge. @param {Vertex[]} vertices @param {Edge[]} edges @returns {Line[]} */
function linesOf(vertices, edges) {
  const byId = new Map(vertices.map((one) => [one.id, one]));
  const lines = edges.map((edge) => ({
    edge,
    from: /** @type {Vertex} */ (byId.get(edge.from)),
    to: /** @type {Vertex} */ (byId.get(edge.to)),
    slots: [],
    share: 0.5,
  }));
  // Place each exchange to the right of the exchanges that route to it. The limit of four rounds ends cycles.
  for (let round = 0; round < 4; round += 1) {
    for (const { edge, from: a, to: b } of lines) {
      if (edge.kind !== 'dead' && b.kind === 'exchange' && a !== b) b.column = Math.min(4, Math.max(b.column, a.column + 1));
    }
  }
  const last = Math.max(-1, ...vertices.map(({ kind, column }) => (kind === 'exchange' ? column : -1)));
  for (const one of vertices) if (one.kind !== 'exchange') one.column = last + (one.kind === 'queue' ? 1 : 2);
  return lines;
}

/** Moves the slots of a column towards their neighbours. @param {Slot[]} members @param {Map<Slot, Slot[]>} near @param {number} height @param {number} space */
function relax(members, near, height, space) {
  /** @param {Slot} slot */
  const middle = ({ y, high }) => y + high / 2;
  const targets = new Map(
    members.map((one) => {
      const others = near.get(one) ?? [];
      return [one, others.length > 0 ? others.reduce((sum, other) => sum + middle(other), 0) / others.length : middle(one)];
    }),
  );
  /** @param {Slot} one */
  const target = (one) => targets.get(one) ?? 0;
  members.sort((a, b) => target(a) - target(b));
  // Resolve overlaps downwards, then push back up from the bottom edge.
  let free = 0;
  for (const one of members) {
    one.y = Math.max(free, target(one) - one.high / 2);
    free = one.y + one.high + space;
  }
  free = height;
  for (const one of members.toReversed()) {
    one.y = Math.min(one.y, free - one.high - space);
    free = one.y;
  }
}

/** Spreads out the ends of lines that enter the same box. @param {Line[]} lines */
function spreadEnds(lines) {
  /** @param {Line} line */
  const before = ({ from, slots }) => (slots.at(-1) ?? from).y;
  for (const some of Map.groupBy(lines, ({ from, to: end }) => `${end.column > from.column} ${end.id}`).values()) {
    some.sort((a, b) => before(a) - before(b));
    some.forEach((one, at) => (one.share = (at + 1) / (some.length + 1)));
  }
}

/** @param {Edge} edge @param {Set<string> | null} lit */
const classOf = ({ from, to: end, kind }, lit) =>
  [kind && 'dashed', lit && !(lit.has(from) && lit.has(end)) && 'dim'].filter(Boolean).join(' ');

/** @param {Line} line @param {Size} size @param {Set<string> | null} lit */
function line({ edge, from: a, to: b, slots, share }, { box, tall }, lit) {
  const back = b.column <= a.column;
  // A line that runs right to left leaves and enters boxes on the opposite sides.
  const [near, far] = back ? [box, 0] : [0, box];
  const stops = [...slots.map(({ x, y, high }) => [x, y + high / 2]), [b.x, b.y + tall * share]];
  let [x, y] = [a.x + far, a.y + tall * (back ? 0.8 : 0.5)];
  let d = `M${x} ${y}`;
  for (const [left, level] of stops) {
    const bend = (back ? -1 : 1) * Math.max(40, Math.abs(left + near - x) / 2);
    d += `C${x + bend} ${y} ${left + near - bend} ${level} ${left + near} ${level}`;
    if (left !== b.x) d += `H${left + far}`;
    [x, y] = [left + (left === b.x ? near : far), level];
  }
  return h(
    'g',
    { key: `${edge.from} ${edge.to} ${edge.kind}`, class: classOf(edge, lit) },
    edge.flow > 0 && h('title', rate(edge.flow)),
    // The width is logarithmic: 10 messages per second double it, and 1,000 quadruple it.
    h('path', { d, style: edge.flow > 0 ? { 'stroke-width': `${1.25 * (1 + Math.log10(1 + edge.flow))}px` } : undefined }),
    h('path', { class: 'tip', d: `M${x} ${y}l${back ? 7 : -7} -4v8z` }),
  );
}

/** Labels the end of a line with its routing keys. @param {Line} line @param {Size} size @param {Set<string> | null} lit */
function keysOf({ edge, to: { x, y }, share }, { tall }, lit) {
  const text = edge.keys.length > 2 ? `${edge.keys.length} keys` : edge.keys.join(', ');
  return (
    text &&
    h(
      'text',
      { key: `${edge.from} ${edge.to}`, x: x - 10, y: y + tall * share - 4, 'text-anchor': 'end', class: classOf(edge, lit) },
      text.length > 22 ? `${text.slice(0, 21)}…` : text,
    )
  );
}
