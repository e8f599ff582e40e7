// An outage as one entry: its cause, its effect and the next step. Also the notices for data that an outage makes unreliable.
import { h } from './dom.js';
import { plural, sum } from './format.js';
import { facts, link, to } from './components.js';

/** @typedef {import('./dom.js').Child} Child */
/** @typedef {import('./page.js').Page} Page */

/** A follower still names a leader that has just become unreachable. @param {SetStatus} set */
export const leaderless = (set) => !set.leader || set.members.some((member) => member.node === set.leader && member.state === 'away');

/** @param {SetStatus} set */
const hasQuorum = (set) => 2 * set.members.filter((member) => member.state !== 'away').length > set.members.length;

/** @param {SetStatus} set */
const isTopology = (set) => set.id === 0;

/** @param {Child[]} items */
const commaSeparated = (items) => items.map((item, at) => [at > 0 && ', ', item]);

/**
 * @typedef {object} Outage
 * @property {string[]} down the nodes that are unreachable
 * @property {SetStatus[]} sets the broker sets without a leader
 * @property {boolean} topology whether the topology has no leader
 * @property {boolean} electing whether everything that lacks a leader has a quorum to elect one
 * @property {boolean} setsKnown whether the state of the broker sets is known
 */

/**
 * Returns null while the cluster is healthy.
 * @param {NodeRow[]} [nodes] the response of `nodes`
 * @param {SetStatus[] | null} [sets] the response of `leveret/sets`
 * @returns {Outage | null}
 */
export function findOutage(nodes = [], sets) {
  const withoutLeader = (sets ?? []).filter(leaderless);
  // Either response is enough to name the nodes.
  const unreachable = (sets ?? []).flatMap((set) => set.members).filter((member) => member.state === 'away' && member.node);
  const down = [
    ...new Set([...nodes.filter((node) => !node.running).map((node) => node.name), ...unreachable.map((member) => String(member.node))]),
  ];
  if (withoutLeader.length === 0 && down.length === 0) return null;
  return {
    down,
    sets: withoutLeader.filter((set) => !isTopology(set)),
    topology: withoutLeader.some(isTopology),
    electing: withoutLeader.every(hasQuorum),
    setsKnown: Boolean(sets),
  };
}

/** @param {Outage} found */
const lacksLeader = (found) => found.topology || found.sets.length > 0;

/** Whether the outage's entry says what a health check finding says. @param {Outage | null} found @param {Finding} finding */
export const covers = (found, finding) =>
  found !== null && (finding.kind === 'majority' ? lacksLeader(found) : finding.kind === 'node' && found.down.includes(finding.subject));

/** @param {Outage} found */
function cause(found) {
  const { down, sets, topology, electing } = found;
  const subject = [topology && 'The topology', sets.length > 0 && plural(sets.length, 'broker set')].filter(Boolean).join(' and ');
  const verb = sets.length + Number(topology) > 1 ? 'have' : 'has';
  return [
    down.length > 0 &&
      h(
        'p',
        { 'data-testid': 'nodes-down' },
        `${plural(down.length, 'node is', 'nodes are')} unreachable: `,
        commaSeparated(down.map((name) => link(to.node(name), name))),
        '.',
      ),
    lacksLeader(found) &&
      h(
        'p',
        { 'data-testid': 'leaderless' },
        link('#/sets', subject),
        ` ${verb} no leader`,
        electing ? ', although a quorum of the replicas is reachable.' : '. An election needs a quorum of the replicas.',
      ),
  ];
}

/** @param {QueueRow[]} queues */
const affectedQueues = (queues) =>
  queues.length > 0 &&
  h(
    'p',
    { 'data-testid': 'queues-unavailable' },
    'The affected queues include ',
    commaSeparated(queues.map((queue) => link(to.queue(queue.vhost, queue.name), queue.name))),
    '.',
  );

/** @param {Outage} found @param {QueueRow[]} queues */
function effect(found, queues) {
  const { down, sets, topology, setsKnown } = found;
  const affected = sum(sets.map((set) => set.queues));
  const sentences = [
    // A queue can have partitions in several broker sets, so the sum is an upper limit.
    affected > 0 && `Messages are unavailable in ${sets.length > 1 && affected > 1 ? 'up to ' : ''}${plural(affected, 'queue')}.`,
    !topology &&
      sets.some((set) => set.state === 'unavailable' && set.queues > 0) &&
      'Queues that can fail over take new messages in other broker sets.',
    topology && 'Queues, exchanges, users and policies cannot be changed.',
    setsKnown && !lacksLeader(found) && 'Every broker set has a leader, so replicated queues are available.',
    down.length > 0 && 'Queues that exist only on an unreachable node are unavailable.',
    down.length > 0 && setsKnown && 'Totals and rate charts leave out unreachable nodes.',
  ];
  return [h('p', sentences.filter(Boolean).join(' ')), affectedQueues(queues)];
}

/** Prefers the advice of the health checks, which is more specific. @param {Outage} found @param {DoctorReport} [doctor] */
function nextStep(found, doctor) {
  if (doctor?.outage && lacksLeader(found)) return doctor.outage.action.replace(/`(.*?)`/g, '“$1”');
  const findings = doctor?.findings ?? [];
  const quorums = findings.filter((finding) => finding.kind === 'majority' && covers(found, finding));
  // No broker set can be recovered before the topology.
  const advice = (quorums.find((finding) => finding.subject === 'the topology') ?? quorums[0])?.action;
  if (advice) return advice;
  if (found.down.length === 0) return 'An election takes a few seconds. If this persists, read the logs of the nodes.';
  const only = found.down.length === 1 && !lacksLeader(found) && findings.find((finding) => covers(found, finding))?.action;
  return only || 'Start the unreachable nodes, or repair the network. Their logs may show the reason.';
}

/** @param {Finding[]} findings */
const details = (findings) =>
  findings.length > 0 &&
  h(
    'details',
    h('summary', 'Details from the health checks'),
    h(
      'ul',
      { class: 'findings' },
      findings.map(({ subject, problem }) => h('li', h('p', h('strong', subject), `: ${problem}`))),
    ),
  );

/** @param {string} title @param {...Child} content */
const entry = (title, ...content) =>
  h('section', { class: 'attention outage', 'aria-label': 'Outage', 'data-testid': 'outage' }, h('h2', title), content);

/** Renders an outage for a user who can see queues, but not nodes or broker sets. @param {QueueRow[]} queues some of the unavailable queues */
export const queueOutageEntry = (queues) =>
  queues.length > 0 &&
  entry(
    'Outage',
    facts([
      ['Cause', 'At least one queue has no reachable leader.'],
      ['Effect', [h('p', 'The messages in such a queue are unavailable.'), affectedQueues(queues)]],
      ['Next step', 'If this persists, tell an administrator. Users with the monitoring tag can see which nodes are unreachable.'],
    ]),
  );

/**
 * Renders an outage that `findOutage` returned.
 * @param {Outage | null} found
 * @param {DoctorReport} [doctor] the response of `leveret/doctor`
 * @param {QueueRow[]} [queues] some of the unavailable queues
 */
export const outageEntry = (found, doctor, queues = []) =>
  found !== null &&
  entry(
    lacksLeader(found) ? 'Outage' : 'The cluster is degraded',
    facts([
      ['Cause', cause(found)],
      ['Effect', effect(found, queues)],
      ['Next step', nextStep(found, doctor)],
    ]),
    details((doctor?.findings ?? []).filter((finding) => covers(found, finding))),
  );

/** Renders nothing while the cluster is healthy. @param {NodeRow[]} [nodes] @param {SetStatus[] | null} [sets] */
export const outage = (nodes, sets) => outageEntry(findOutage(nodes, sets));

/**
 * Renders the line above every page, or nothing while the cluster is healthy.
 * @param {OutageCounts} summary
 */
export function outageBanner(summary) {
  const { unreachable_nodes: nodes, sets_without_leader: sets, topology_has_leader: topology } = summary;
  const lacksLeaders = sets > 0 || !topology;
  const sentences = [
    nodes > 0 && `${plural(nodes, 'node is', 'nodes are')} unreachable.`,
    sets > 0 && `${plural(sets, 'broker set has', 'broker sets have')} no leader, so some queues may be unavailable.`,
    !topology && 'Queues, exchanges, users and policies cannot be changed.',
  ];
  return (
    (nodes > 0 || lacksLeaders) && [
      h('p', h('strong', lacksLeaders ? 'Outage.' : 'The cluster is degraded.'), ' ', sentences.filter(Boolean).join(' ')),
      link('#/', 'Open the overview'),
    ]
  );
}

/** Names the nodes that the page's list lacks. Call it after the list has loaded. @param {import('./page.js').Page} page */
export function incompleteList(page) {
  const nodes = [...new Set([...page.api.unreachableNodes.values()].flat())];
  return (
    nodes.length > 0 &&
    h(
      'p',
      { role: 'status', 'data-testid': 'partial' },
      `This list leaves out any clients of these unreachable nodes: ${nodes.join(', ')}.`,
    )
  );
}

/** Warns about data from a replica whose Raft group has no leader. @param {string} warning @param {Child} reason */
export const staleNotice = (warning, reason) => h('p', { role: 'status', 'data-testid': 'stale' }, h('strong', warning), ' ', reason);

/** @param {Partial<QueueRow>} queue */
export const isUnavailable = ({ state }) => state === 'down' || state === 'minority';

/** Whether totals would leave out messages. Only the leader of a broker set counts them. @param {Outage | null} found */
const hidesMessages = (found) => found !== null && found.sets.some((set) => set.queues > 0);

/** @template {object} Row @param {Row} object @param {RegExp} names */
const withoutFields = (object, names) =>
  /** @type {Row} */ (Object.fromEntries(Object.entries(object).filter(([name]) => !names.test(name))));

/**
 * Removes the present message counts of a virtual host or the cluster if the outage makes them unknown. Their history stays.
 * @template {object} Row @param {Row} totals @param {Outage | null} found
 */
export const knownTotals = (totals, found) => (hidesMessages(found) ? withoutFields(totals, /^messages(?!.*_details$)/) : totals);

/**
 * Removes the placeholders from a queue. The API reports zeros for a queue that is down, and names a node even if the queue has no leader.
 * @param {QueueRow} queue
 */
export function knownQueueFields(queue) {
  if (queue.state === 'minority') return withoutFields(queue, /^node$/);
  if (queue.state !== 'down') return queue;
  const known = withoutFields(queue, /^(message|consumers|consumer_capacity|consumer_utilisation|counts_partial)/);
  return queue.counts_partial ? withoutFields(known, /^node$/) : known;
}

/** Finds an outage from the state of the broker sets. @param {Page} page */
export const loadOutage = async (page) =>
  findOutage([], page.leveret && page.user.can('monitoring') ? await page.api.maybe('leveret/sets') : null);

/**
 * The message counts cannot be shown without the outage, so it is not a secondary request.
 * @param {Page} page @param {string} at @param {import('./api.js').Query} [query]
 */
export async function loadVhost(page, at, query) {
  const [vhost, outage] = await Promise.all([page.api.get(at, query), loadOutage(page)]);
  return knownTotals(vhost, outage);
}
