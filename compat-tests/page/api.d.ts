// Generated from src/foundation/api-types by `UPDATE_TYPES=1 cargo test -p leveret-api-types`. Do not edit.
// The fields of flattened groups are declared as present. They can be absent, as can any field that `columns` omits.

/** The content of an open-ended value, such as a table of arguments, is not checked. */
type JsonValue = any;

/** The flattened `sampled` of a row. */
type Sampled<Name extends string> = Record<Name, number> & Record<`${string}_details`, JsonValue>;

type AccessKeyRow = {
/**
 * The access key ID.
 */
id: string,
/**
 * The user whose permissions the key has.
 */
user: string,
/**
 * The virtual host that it gives access to.
 */
vhost: string,
/**
 * Its creation time, in milliseconds since the Unix epoch.
 */
created_at: number,
/**
 * Its description.
 */
note: string, };

type BalanceReport = {
/**
 * The controller's `leveret.cluster.balance`, unless the controller has not answered recently.
 */
mode: string | null,
/**
 * The reason why the controller makes no load decisions at present.
 */
waiting: string | null,
/**
 * The broker sets.
 */
sets: Array<SetBalance>,
/**
 * The nodes that have reported recently.
 */
nodes: Array<NodeLoad>,
/**
 * The queues that an operator has placed.
 */
pinned: Array<PinnedQueue>,
/**
 * The recent decisions, oldest first.
 */
decisions: Array<Decision>, };

type BindingRow = { source: string, vhost: string, destination: string, destination_type: string, routing_key: string, arguments: JsonValue,
/**
 * Absent in definitions.
 */
properties_key?: string | null, };

type BrowsedMessage = {
/**
 * Its position in the log. The broker set and the position together identify it in the queue.
 */
position: string,
/**
 * Its broker set. Absent between nodes.
 */
set?: number | null,
/**
 * The time at which it entered the queue.
 */
published_at: number,
/**
 * The number of its deliveries.
 */
acquired_count: number,
/**
 * The number of its failed deliveries.
 */
delivery_count: number,
/**
 * The deadline of its lease.
 */
leased_until?: number | null,
/**
 * The end of its delay.
 */
visible_at?: number | null,
/**
 * Its expiry, if it is neither leased nor delayed.
 */
expires_at?: number | null,
/**
 * The reason why it was dead-lettered.
 */
reason?: string | null,
/**
 * Present if it has a holder. Null unless the holder is a consumer that the user may see.
 */
consumer?: ConsumerRow | null, exchange: string, routing_key: string, redelivered: boolean, properties: JsonValue, payload: string, payload_encoding: string, payload_bytes: number,
/**
 * Absent for a browsed message.
 */
message_count?: number | null, };

type ChannelRow = { name: string, vhost: string, user: string, user_who_performed_action: string, node: string, state: string, number: number, connection_details: ConnectionName, confirm: boolean, transactional: boolean, prefetch_count: number, global_prefetch_count: number, consumer_count: number, messages_uncommitted: number, acks_uncommitted: number, messages_unacknowledged: number, messages_unconfirmed: number, pending_raft_commands: number, cached_segments: number, reductions: number, reductions_details: Rate, message_stats: { [key in string]: JsonValue }, consumer_details?: Array<ConsumerRow> | null, publishes?: Array<JsonValue> | null, deliveries?: Array<JsonValue> | null, };

type ClusterEvent = { time: number, kind: string, about: string, what: string, };

type ConfigurationRow = {
/**
 * The key.
 */
key: string,
/**
 * The value in effect.
 */
value: string,
/**
 * The default value.
 */
default: string,
/**
 * Where the value comes from: `default`, `file`, `environment`, `option` or `command`.
 */
source: string,
/**
 * The file and line, environment variable or option that sets it.
 */
place: string | null,
/**
 * Whether a reload has changed it.
 */
reloaded: boolean,
/**
 * Whether a change takes effect only at a restart.
 */
needs_restart: boolean,
/**
 * The value that it will have after a restart, if that differs.
 */
after_restart: string | null,
/**
 * A description of the key.
 */
about: string,
/**
 * The reason why the key is accepted but ignored.
 */
without_effect: string | null, };

type ConnectionName = { name: string, peer_host: string, peer_port: number, };

type ConnectionRow = { name: string, vhost: string, user: string, user_who_performed_action: string, node: string, protocol: string, type: string, state: string,
/**
 * The reason for which an operator has blocked publishing.
 */
held: string | null, connected_at: number, host: string, port: number, peer_host: string, peer_port: number, auth_mechanism: string, timeout: number, frame_max: number, channel_max: number, channels: number, client_properties: JsonValue, client_id?: JsonValue | null, container_id?: JsonValue | null, user_provided_name?: JsonValue | null, ssl: boolean, ssl_protocol: string | null, ssl_key_exchange: string | null, ssl_cipher: string | null, ssl_hash: string | null, peer_cert_subject: string | null, peer_cert_issuer: string | null, peer_cert_serial_number: string | null, peer_cert_validity: string | null, recv_cnt: number, send_cnt: number, send_pend: number, reductions: number, reductions_details: Rate, } & Sampled<'recv_oct' | 'send_oct'>;

type ConsumerChannel = { name: string, user: string, node: string, connection_name: string, peer_host: string, peer_port: number, number: number, };

type ConsumerRow = { consumer_tag: string, activity_status: string, active: boolean, ack_required: boolean, exclusive: boolean, prefetch_count: number, arguments: JsonValue, consumer_timeout: number, queue: QueueName, channel_details: ConsumerChannel,
/**
 * Null unless the consumer's node has a replica of the queue.
 */
messages_unacknowledged: number | null,
/**
 * In ms.
 */
oldest_unacknowledged_age: number | null,
/**
 * Null unless the consumer is the only one on its channel.
 */
ack_rate: number | null, };

type CreatedAccessKey = {
/**
 * Its secret.
 */
secret: string,
/**
 * The access key ID.
 */
id: string,
/**
 * The user whose permissions the key has.
 */
user: string,
/**
 * The virtual host that it gives access to.
 */
vhost: string,
/**
 * Its creation time, in milliseconds since the Unix epoch.
 */
created_at: number,
/**
 * Its description.
 */
note: string, };

type Decision = {
/**
 * Its time, in milliseconds since the Unix epoch.
 */
time: number,
/**
 * Its description, with the figures that led to it.
 */
text: string, };

type DeprecatedFeature = { name: string, desc: string, doc_url: string, state: string, deprecation_phase: string, provided_by: string, };

type DiskBytes = {
/**
 * The space of the messages that are still needed.
 */
live: number,
/**
 * The space of messages that are gone, which the node frees in the background.
 */
reclaimable: number,
/**
 * The sum of both.
 */
total: number, };

type DoctorReport = {
/**
 * `ok`, or the name of the worst severity.
 */
status: string,
/**
 * The node that made the report. This field and the counts are absent if the node is not serving.
 */
node: string | null,
/**
 * The number of nodes.
 */
nodes: number | null,
/**
 * The number of broker sets.
 */
sets: number | null,
/**
 * The findings, worst first.
 */
findings: Array<Finding>,
/**
 * Present while the topology or a broker set has no quorum.
 */
outage: OutageSummary | null, };

type EndedShovel = {
/**
 * Its virtual host.
 */
vhost: string,
/**
 * Its name.
 */
name: string,
/**
 * The node that ran it.
 */
node: string,
/**
 * The time at which it ended, in milliseconds since the Unix epoch.
 */
ended_at: number,
/**
 * Whether it was stopped before it had finished.
 */
stopped: boolean,
/**
 * The number of messages that it forwarded.
 */
forwarded: number,
/**
 * The number of messages that it examined and left in the source.
 */
skipped: number, };

type EventPage = { items: Array<ClusterEvent>, next: string, missed: number, };

type ExchangeRow = { name: string, vhost: string, type: string, durable: boolean, auto_delete: boolean, internal: boolean, arguments: JsonValue, policy?: string | null, message_stats?: JsonValue | null, messages_delayed?: number | null, incoming?: Array<JsonValue> | null, outgoing?: Array<JsonValue> | null, };

type FeatureFlag = { name: string, desc: string, doc_url: string, state: string, stability: string, require_level: string, experiment_level: string, callbacks: Array<string>, provided_by: string, };

type FederationLinkRow = { id: string, node: string, vhost: string, type: string, upstream: string, uri: string, status: string, timestamp: string, forwarded: number,
/**
 * The messages that wait at the upstream or are in flight. Known only while the link runs.
 */
lag: number | null, exchange?: string | null, upstream_exchange?: string | null, queue?: string | null, upstream_queue?: string | null, consumer_tag?: string | null, local_connection?: string | null, local_channel?: JsonValue | null, error?: string | null, warning?: string | null, };

type Finding = {
/**
 * Its severity.
 */
severity: Severity,
/**
 * Its category.
 */
kind: FindingKind,
/**
 * The affected node, broker set or queue.
 */
subject: string,
/**
 * A description of the problem.
 */
problem: string,
/**
 * The recommended next step.
 */
action: string, };

type FindingKind = "majority" | "node" | "disk" | "memory" | "certificate" | "consumer" | "queue" | "connection" | "release" | "voters" | "shovel" | "subscription" | "placement" | "federation" | "setting" | "authentication" | "divergence" | "bucket" | "other";

type GlobalParameterRow = { name: string, value: JsonValue, };

type Identity = { name: string, tags: Array<string>, is_internal_user: boolean,
/**
 * In minutes.
 */
login_session_timeout?: number, };

type KeptMessage = { message: JsonValue, reason: string, };

type LimitRow = { vhost?: string | null, user?: string | null, value: JsonValue, };

type ListenerRow = { node: string, protocol: string, ip_address: string, port: number, socket_opts: JsonValue, tls: boolean, };

type LogPage = { items: Array<LogRow>, next: string, missed: number, };

type LogRow = { time: number, level: string, text: string, };

type MemberStatus = {
/**
 * The node's name, unless the node has left the cluster.
 */
node: string | null,
/**
 * `leader`, `follower`, `learner`, `starting`, or `away` if the node did not respond.
 */
state: string,
/**
 * The number of log entries that it lacks.
 */
entries_behind: number | null,
/**
 * The time since its last response to the leader.
 */
last_contact_ms: number | null,
/**
 * The index of its last log entry.
 */
last_entry: number | null,
/**
 * The last index that it has applied.
 */
last_applied: number | null,
/**
 * The size of its log.
 */
log_bytes: number | null, };

type MessageActionResult = { done: number, missing: Array<JsonValue>, kept: Array<KeptMessage>, };

type MessagePage = {
/**
 * The messages.
 */
items: Array<BrowsedMessage>,
/**
 * The `skip` parameter for the next page. The last page has none.
 */
next: number | null,
/**
 * The number of messages that could not be read, if there were any.
 */
unreadable?: number | null,
/**
 * The unavailable broker sets whose partitions were left out, if there were any.
 */
skipped_sets?: Array<number>, };

type MessageRow = { exchange: string, routing_key: string, redelivered: boolean, properties: JsonValue, payload: string, payload_encoding: string, payload_bytes: number,
/**
 * Absent for a browsed message.
 */
message_count?: number | null, };

type MqttSessionDetails = { subscriptions: Array<MqttSubscriptionRow>, vhost: string, name: string, state: string, node: string | null, expiry_interval_ms: number | null, expires_at: number | null, will: MqttWillRow | null, subscription_count: number, };

type MqttSessionRow = { vhost: string, name: string, state: string, node: string | null, expiry_interval_ms: number | null, expires_at: number | null, will: MqttWillRow | null, subscription_count: number, };

type MqttSubscriptionRow = { filter: string, qos: number, queue: string, };

type MqttWillRow = { topic: string, retain: boolean, delay_ms: number, };

type NodeLoad = {
/**
 * The node's name.
 */
name: string,
/**
 * Its CPU time, in percent of its cores.
 */
cpu: number,
/**
 * The used share of its disk, in percent. The disk alarm is raised at 100.
 */
disk_used: number,
/**
 * The bytes that it can write before the disk alarm is raised.
 */
disk_headroom: number, };

type NodeProcess = { os_pid: string, processors: number, uptime: number, run_queue: number, fd_total: number, sockets_total: number, proc_total: number, mem_limit: number, disk_free_limit: number, net_ticktime: number, mem_alarm: boolean, disk_free_alarm: boolean, mem_calculation_strategy: string, rates_mode: string, db_dir: string, config_files: Array<string>, log_files: Array<string>, applications: Array<JsonValue>, auth_mechanisms: Array<JsonValue>, cluster_links: Array<JsonValue>, exchange_types: JsonValue, contexts: JsonValue, metrics_gc_queue_length: { [key in string]: JsonValue }, ra_open_file_metrics: { [key in string]: JsonValue }, rabbitmq_version: string, leveret_version: string, erlang_version: string, erlang_full_version: string, crypto_lib_version: string, };

type NodeRow = { name: string, type: string, role: string, zone: string | null, running: boolean, being_drained: boolean, partitions: Array<string>, enabled_plugins: Array<string>,
/**
 * Bytes by category, or `not_available`.
 */
memory?: JsonValue | null, } & NodeProcess & Sampled<'fd_used' | 'sockets_used' | 'proc_used' | 'mem_used' | 'disk_free'>;

type ObjectTotals = { connections: number, queues: number, exchanges: number, channels?: number | null, consumers?: number | null, };

type OutageCounts = { unreachable_nodes: number, sets_without_leader: number, topology_has_leader: boolean, };

type OutageSummary = {
/**
 * The unreachable nodes, and the Raft groups that have no quorum.
 */
cause: string,
/**
 * The consequences for clients.
 */
effect: string,
/**
 * The recommended next step.
 */
action: string, };

type Overview = { node: string, cluster_name: string, cluster_tags: { [key in string]: string }, node_tags: { [key in string]: string }, product_name: string, product_version: string, management_version: string, rabbitmq_version: string,
/**
 * Leveret's own release. The other versions are those that the node advertises to clients.
 */
leveret_version: string, erlang_version: string, erlang_full_version: string, crypto_lib_version: string, release_series_support_status: string, rates_mode: string, sample_retention_policies: SampleRetention, exchange_types: JsonValue, default_queue_type: string, disable_stats: boolean, enable_queue_totals: boolean, is_op_policy_updating_enabled: boolean, require_definition_json_extension: boolean, object_totals: ObjectTotals,
/**
 * Empty unless the user has the tag `monitoring` or `administrator`.
 */
listeners: Array<ListenerRow>,
/**
 * Empty in the same cases as `listeners`.
 */
contexts: Array<JsonValue>, message_stats?: JsonValue | null, churn_rates?: JsonValue | null, queue_totals?: JsonValue | null, statistics_db_event_queue?: number | null, };

type ParameterRow = { component: string, vhost: string, name: string, value: JsonValue, };

type Partition = {
/**
 * Its broker set.
 */
set: number,
/**
 * `active`, `draining` or `incoming`.
 */
state: string,
/**
 * False if the controller has marked its broker set as unavailable.
 */
available: boolean,
/**
 * Whether it stores messages but delivers none until the older partitions have drained.
 */
held: boolean,
/**
 * Its ready and unacknowledged messages, if they could be counted.
 */
messages: number | null, };

type PermissionRow = { user: string, vhost: string, configure: string, write: string, read: string, };

type PinnedQueue = {
/**
 * Its virtual host.
 */
vhost: string,
/**
 * Its name.
 */
name: string,
/**
 * The broker sets of its active partitions.
 */
sets: Array<number>, };

type PolicyRow = { vhost: string, name: string, pattern: string, "apply-to": string, definition: JsonValue, priority: number, };

type QueueConsumerTags = { exclusive_consumer_tag: string | null, single_active_consumer_tag: string | null, };

type QueueCounts = { messages: number, messages_ready: number, messages_unacknowledged: number, messages_delayed: number,
/**
 * The delivery limit that holds ready messages back.
 */
limited_by: string | null,
/**
 * For how many ms the same deliveries have filled that limit.
 */
limit_filled_for?: number | null,
/**
 * True if a partition is in an unavailable broker set.
 */
counts_partial?: boolean | null, };

type QueueDetails = { consumer_details: Array<ConsumerRow>, incoming: Array<JsonValue>, deliveries: Array<JsonValue>,
/**
 * The number of open connections that have published to the queue.
 */
publishers: number, tags: { [key in string]: string }, created_at: number | null, modified_at: number | null, partitions: Array<Partition>, move?: QueueMove | null, home_zone?: string | null, pinned: boolean, failover: string, };

type QueueMove = { to: number, copied_bytes: number, total_bytes: number, };

type QueueName = { name: string, vhost: string, };

type QueueReplicas = { leader: string | null, members: Array<string>, online: Array<string>, };

type QueueRow = { name: string, vhost: string, type: string, node: string, state: string, durable: boolean, auto_delete: boolean, exclusive: boolean, paused: boolean, internal: boolean, internal_owner: boolean, arguments: JsonValue, settings: JsonValue, effective_policy_definition: JsonValue, policy: string | null, operator_policy: string | null, storage_version: number,
/**
 * The subscription whose backlog the queue holds.
 */
subscription?: QueueSubscription | null, } & QueueReplicas & QueueCounts & QueueStatistics & QueueConsumerTags & QueueDetails & Sampled<never>;

type QueueStatistics = { message_stats: { [key in string]: JsonValue }, consumers: number, active_consumers: number, consumer_utilisation: number, consumer_capacity: number, messages_ram: number, messages_ready_ram: number, messages_unacknowledged_ram: number, messages_persistent: number, messages_paged_out: number, messages_dlx: number, messages_retained: number, message_bytes: number, message_bytes_ready: number, message_bytes_unacknowledged: number, message_bytes_ram: number, message_bytes_persistent: number, message_bytes_paged_out: number, message_bytes_dlx: number, memory: number, reductions: number, reductions_details: Rate,
/**
 * By reason.
 */
messages_discarded: { [key in string]: number }, disk_bytes: DiskBytes, head_message_timestamp: number | null, owner_pid_details?: ConnectionName | null,
/**
 * A number, or `unlimited`.
 */
delivery_limit?: JsonValue | null, open_files?: { [key in string]: JsonValue } | null, };

type QueueSubscription = { topic: string, name: string, };

type QuorumMember = { "Node Name": string | null, "Raft State": string, Membership: string, Term: number, "Last Log Index": number | null, "Last Written": number | null, "Last Applied": number | null, "Commit Index": number | null, "Snapshot Index": number | null, "Machine Version": number, };

type Rate = { rate: number, };

type Remaining = number | string;

type RetainedDetails = { payload: string, payload_encoding: string, properties: JsonValue, vhost: string, name: string, qos: number, payload_bytes: number, expires_at: number | null, };

type RetainedRow = { vhost: string, name: string, qos: number, payload_bytes: number, expires_at: number | null, };

type RewindCopy = {
/**
 * The name of the shovel that copies the messages.
 */
shovel: string,
/**
 * The number of retained messages that it examines.
 */
messages_retained: number,
/**
 * The time from which it examines them.
 */
kept_since: number, };

type RewindResult = {
/**
 * The number of messages that are ready again, or that an undo removed.
 */
messages: number,
/**
 * The total size of their bodies.
 */
message_bytes: number,
/**
 * The publish time of the oldest of them.
 */
first_published_at: number | null,
/**
 * The publish time of the newest of them.
 */
last_published_at: number | null,
/**
 * Whether the request only reported its effect.
 */
dry_run: boolean, } & RewindCopy;

type RunningShovel = {
/**
 * The source's URI, without credentials.
 */
src_uri: string,
/**
 * The destination's URI, without credentials.
 */
dest_uri: string,
/**
 * The source's protocol.
 */
src_protocol: string,
/**
 * The destination's protocol.
 */
dest_protocol: string,
/**
 * Whether the shovel had to declare its source queue.
 */
src_queue_declared: boolean,
/**
 * Whether it had to declare its destination queue.
 */
dest_queue_declared: boolean,
/**
 * `blocked` if the destination blocks it, and otherwise `running`.
 */
blocked_status: string,
/**
 * A likely mistake in its definition.
 */
warning: string | null,
/**
 * The number of messages that it has yet to examine.
 */
remaining: Remaining,
/**
 * The number of messages in flight.
 */
pending: number,
/**
 * The number of messages that it has forwarded.
 */
forwarded: number,
/**
 * The number of messages that it has examined, including those that its filter skipped.
 */
examined: number, };

type SampleRetention = { global: Array<number>, basic: Array<number>, detailed: Array<number>, };

type SetBalance = {
/**
 * The set's ID.
 */
id: number,
/**
 * `normal`, `low_disk`, `retiring`, `disk_alarm`, `no_quorum` or `unavailable`.
 */
state: string,
/**
 * The used share of its fullest member's disk, in percent.
 */
disk_used: number | null,
/**
 * Its average load, if that is known.
 */
load: SetLoad | null, };

type SetLoad = {
/**
 * Its utilisation in percent. It can exceed 100 if a capacity is configured.
 */
utilisation: number,
/**
 * Publishes and deliveries per second.
 */
rate: number,
/**
 * The mean time to write and sync entries, in microseconds.
 */
commit_micros: number,
/**
 * The body bytes of its ready and unacknowledged messages.
 */
message_bytes: number, };

type SetStatus = {
/**
 * The set's ID. The topology has 0.
 */
id: number,
/**
 * Its display name.
 */
name: string,
/**
 * The name of its leader, if one is known.
 */
leader: string | null,
/**
 * The name of the node that should lead it.
 */
preferred_leader: string | null,
/**
 * Its home zone. That of the topology is the main zone.
 */
home_zone: string | null,
/**
 * The highest term that a replica reported.
 */
term: number | null,
/**
 * The number of its queues.
 */
queues: number,
/**
 * Whether it takes no new queues, and will be removed once it has none.
 */
retiring: boolean,
/**
 * The size of its log, on the leader if that is reachable.
 */
log_bytes: number | null,
/**
 * How that replica uses its disk. The topology has none.
 */
disk_bytes: DiskBytes | null,
/**
 * Its members, including those that are joining or leaving.
 */
members: Array<MemberStatus>,
/**
 * Its state, as in [`crate::balance::SetBalance`]. The topology has none.
 */
state: string | null,
/**
 * The used share of its fullest member's disk, in percent, if that is known.
 */
disk_used: number | null,
/**
 * Its average load, if that is known.
 */
load: SetLoad | null, };

type Severity = "critical" | "warning";

type ShovelRow = {
/**
 * The node that runs it.
 */
node: string,
/**
 * The time at which it entered its state.
 */
timestamp: string,
/**
 * Its name.
 */
name: string,
/**
 * Its virtual host.
 */
vhost: string,
/**
 * `static` or `dynamic`.
 */
type: string, } & ({ "state": "running" } & RunningShovel | { "state": "terminated",
/**
 * The cause of the failure.
 */
reason: string, } | { "state": "starting" }) & Partial<RunningShovel> & { reason?: string };

type StreamConnection = { name: string, user: string, node: string, peer_host: string, peer_port: number, };

type StreamConsumerRow = { subscription_id: number, credits: number, consumed: number, offset: number, offset_lag: number, active: boolean, activity_status: string, properties: JsonValue, stream: string, queue: QueueName, node: string, connection_details: StreamConnection, };

type StreamMember = { stream: string, queue: QueueName, node: string, connection_details: StreamConnection, };

type StreamPublisherRow = { publisher_id: number, reference: string, published: number, confirmed: number, errored: number, stream: string, queue: QueueName, node: string, connection_details: StreamConnection, };

type StreamTracking = { offsets: { [key in string]: number }, writers: { [key in string]: number }, };

type SubscriptionRow = { name: string, topic: string, vhost: string, state: string, protocol: string, endpoint: string, format: string, retry: string, filter_tags: Array<string>, binding_keys: Array<string>, filter_policy: string | null, filter_policy_scope: string, dead_letter_queue: string | null, owner: string, created_at: number | null, queue: string | null, delivery_stats: JsonValue, messages: number | null, messages_ready: number | null, messages_unacknowledged: number | null, };

type TopicPermissionRow = { user: string, vhost: string, exchange: string, write: string, read: string, };

type TopicRow = { name: string, vhost: string, routing: string, fifo: boolean, max_message_size: number | null, tags: { [key in string]: string }, owner: string, created_at: number | null, subscriptions: number, };

type TraceEvent = {
/**
 * The time of the event.
 */
time: number,
/**
 * Its kind, such as `published` or `acked`.
 */
event: string,
/**
 * The message's `x-message-uid`. An event of a whole queue has it only in a message's timeline.
 */
uid?: string,
/**
 * The node that recorded the event. The node that merges the traces adds it.
 */
node?: string,
/**
 * Whether the event was inferred from a deadline instead of being recorded.
 */
implied?: boolean,
/**
 * The virtual host.
 */
vhost?: string,
/**
 * The exchange to which the message was published.
 */
exchange?: string,
/**
 * The routing key with which it was published.
 */
routing_key?: string,
/**
 * The queue in which the event happened.
 */
queue?: string,
/**
 * The queues to which the message was routed.
 */
queues?: Array<string>,
/**
 * The message TTL of each of those queues that has one, in milliseconds.
 */
message_ttl?: { [key in string]: number },
/**
 * The size of the message's body.
 */
payload_bytes?: number,
/**
 * The user who caused the event.
 */
user?: string,
/**
 * The name of that user's connection, made of its two addresses.
 */
connection?: string,
/**
 * The name that the client gave to its connection.
 */
client?: string,
/**
 * The channel number.
 */
channel?: number,
/**
 * The tag of the consumer.
 */
consumer_tag?: string,
/**
 * Whether the message was delivered before.
 */
redelivered?: boolean,
/**
 * The lease, in the form `CONSUMER.NUMBER`.
 */
lease?: string,
/**
 * The lease's deadline.
 */
leased_until?: number,
/**
 * The reason for the event.
 */
reason?: string,
/**
 * The number of messages that a purge or a rewind affected.
 */
messages?: number,
/**
 * The publish time of the oldest message that a rewind affected.
 */
first_published_at?: number,
/**
 * The message's properties and headers.
 */
properties: JsonValue, };

type TracePage = {
/**
 * The events, in time order.
 */
items: Array<TraceEvent>,
/**
 * The `since` parameter for the next page. The last page has none.
 */
next: number | null,
/**
 * Whether events of the listed messages are missing.
 */
incomplete?: boolean, };

type UserRow = { name: string, password_hash: string, hashing_algorithm: string, tags: Array<string>, limits: JsonValue, };

type VhostRow = { name: string, description: string, default_queue_type: string, tags: Array<string>, tracing: boolean, protected_from_deletion: boolean,
/**
 * The account ID for SQS and SNS.
 */
account: string | null, metadata: JsonValue, cluster_state: { [key in string]: JsonValue }, } & Sampled<'messages' | 'messages_ready' | 'messages_unacknowledged'>;
