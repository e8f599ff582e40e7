//! The route table: each path's methods, required access, handlers and audit log text.
//!
//! In a path, `*` matches one segment, and `{v}` matches one segment that names a virtual host. A handler receives as many of the matched
//! segments as it has parameters, in order. The first matching row wins. The compiler checks that every method other than GET specifies an
//! audit verb, which may be empty.

use std::array;
use std::pin::Pin;

use super::error::ApiError;
use crate::api::access::{certificates, keys, limits, logins, permissions, users, vhosts};
use crate::api::client::{channels, connections, mqtt, streams};
use crate::api::link::{federation, migration, shovels};
use crate::api::message::{message_actions, message_keys, messages, peek, receipts, trace};
use crate::api::node::{balance, configuration, events, health, log, nodes, overview, sets, tier};
use crate::api::queue::{queue_pause, queue_settings, queues, quorum};
use crate::api::topology::{bindings, definitions, exchanges, import, policies, topics};
use crate::api::{Context, HandlerResult, doctor};

/// The access that an endpoint requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// No credentials are required.
    Public,
    /// Any management tag. If the path has a virtual host, the user must be allowed to see its objects.
    Any,
    /// Any management tag. If the path has a virtual host, the user must be allowed to see the virtual host itself.
    Vhost,
    /// `monitoring`.
    Monitor,
    /// `policymaker`. If the path has a virtual host, the user must have access to it.
    Policy,
    /// `administrator`.
    Admin,
}

use RequiredAccess::{Admin, Any, Monitor, Policy, Public, Vhost};

/// A boxed handler future. One type for all handlers lets the compiler check each separately.
type HandlerFuture<'a> = Pin<Box<dyn Future<Output = HandlerResult> + Send + 'a>>;

/// A row of the table.
pub struct ApiRoute {
    path: &'static str,
    /// The object of the route's audit events. `{1}` stands for the path's second segment.
    object: &'static str,
    endpoints: &'static [Endpoint],
}

/// One method of a route.
pub struct Endpoint {
    pub method: &'static str,
    /// The required access.
    pub tag: RequiredAccess,
    /// The verb of the audit event. Empty if the endpoint is not audited.
    verb: &'static str,
    handler: for<'a> fn(&'a Context, &[&'a str]) -> HandlerFuture<'a>,
}

/// Builds the route table. A row has a path, an optional audit object, and its methods, each with its required access, audit verb and
/// handler.
macro_rules! table {
    ($($path:literal $($object:literal)?: $(
        $method:ident $tag:ident $($verb:literal)? $($handler:ident)::+($($name:ident),*)
    ),+;)+) => {
        &[$(ApiRoute {
            path: $path,
            object: concat!($($object)?),
            endpoints: &[$(Endpoint {
                method: stringify!($method),
                tag: $tag,
                verb: verb(stringify!($method), &[$($verb)?]),
                handler: |context, names| {
                    let [$($name),*] = first(names);
                    Box::pin($($handler)::+(context $(, $name)*))
                },
            }),+],
        }),+]
    };
}

const TABLE: &[ApiRoute] = table! {
    "overview": GET Any overview::overview();
    "whoami": GET Any overview::whoami();
    "auth": GET Public logins::describe();
    "version": GET Public overview::version();
    "cluster-name" "the cluster's name": GET Any overview::name(), PUT Admin "set" overview::rename();
    "extensions": GET Any overview::extensions();
    "feature-flags": GET Any overview::feature_flags();
    "feature-flags/*/enable" "feature flag {1}": PUT Admin "enable" overview::enable_feature_flag(name);
    "deprecated-features": GET Any overview::deprecated_features();
    "deprecated-features/used": GET Any overview::deprecated_in_use();
    "rebalance/queues" "queues": POST Admin "rebalance" overview::no_op();
    "auth/attempts/*": GET Monitor overview::attempts(node), DELETE Admin "" overview::reset_attempts(node);
    "auth/attempts/*/source": GET Monitor overview::attempts_by_source(node), DELETE Admin "" overview::attempts_by_source(node);
    "auth/hash_password/*": GET Admin overview::hash(password);
    "login": POST Public "" overview::login(), DELETE Public "" overview::no_op();
    "reset": DELETE Admin "" overview::reset();
    "reset/*": DELETE Admin "" overview::reset_node(node);

    "nodes": GET Monitor nodes::list_all();
    "nodes/*": GET Monitor nodes::get(name);
    "nodes/*/memory": GET Monitor nodes::get_memory(name);
    "nodes/*/memory/relative": GET Monitor nodes::get_relative_memory(name);
    "nodes/*/memory/ets": GET Monitor nodes::get_ets_memory(name);
    "nodes/*/memory/ets/*": GET Monitor nodes::get_ets_memory(name);

    "aliveness-test/{v}": GET Any health::alive();
    "healthchecks/node": GET Any health::alive();
    "healthchecks/node/*": GET Any health::node_alive(node);
    "health/checks/reached-target-cluster-size": GET Public health::reached_target();
    "health/checks/is-in-service": GET Public health::in_service();
    "health/checks/ready-to-serve-clients": GET Public health::ready();
    "health/checks/below-node-connection-limit": GET Public health::below_limit();
    "health/checks/alarms": GET Any health::alarms();
    "health/checks/local-alarms": GET Any health::local_alarms();
    "health/checks/virtual-hosts": GET Any health::alive();
    "health/checks/node-is-mirror-sync-critical": GET Any health::alive();
    "health/checks/node-is-quorum-critical": GET Any health::quorum_critical();
    "health/checks/port-listener/*": GET Any health::port(port);
    "health/checks/protocol-listener/*": GET Any health::protocols(names);
    "health/checks/certificate-expiration/*/*": GET Any certificates::check_expiration(within, unit);
    "health/checks/metadata-store/initialized": GET Any health::topology_has_leader();
    "health/checks/metadata-store/initialized/with-data": GET Any health::topology_has_leader();
    "health/checks/quorum-queues-without-elected-leaders/all-vhosts": GET Any health::leaderless(pattern);
    "health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/*": GET Any health::leaderless(pattern);
    "health/checks/quorum-queues-without-elected-leaders/vhost/*": GET Any health::leaderless_in(vhost, pattern);
    "health/checks/quorum-queues-without-elected-leaders/vhost/*/pattern/*": GET Any health::leaderless_in(vhost, pattern);

    "vhosts": GET Any vhosts::list_all();
    "vhosts/*" "vhost {1}": GET Admin vhosts::get(name), PUT Admin "set" vhosts::write(name), DELETE Admin "delete" vhosts::delete(name);
    "vhosts/*/deletion/protection" "vhost {1} from deletion":
        POST Admin "protect" vhosts::protect(name), DELETE Admin "no longer protect" vhosts::unprotect(name);
    "vhosts/*/start/*" "vhost {1} on node {3}": POST Admin "start" vhosts::start(name, node);
    "vhosts/*/permissions": GET Admin permissions::of_vhost(name);
    "vhosts/*/topic-permissions": GET Admin permissions::topics_of_vhost(name);
    "vhosts/{v}/connections": GET Any connections::all();
    "vhosts/{v}/channels": GET Any connections::channels();
    "vhost-limits": GET Any limits::list_vhost_limits();
    "vhost-limits/{v}": GET Vhost limits::list_vhost_limits();
    "vhost-limits/*/*" "limit {2} of vhost {1}":
        PUT Admin "set" limits::change_vhost_limit(vhost, name), DELETE Admin "delete" limits::change_vhost_limit(vhost, name);

    "users": GET Admin users::list_all();
    "users/without-permissions": GET Admin users::without_permissions();
    "users/bulk-delete" "users": POST Admin "delete" users::bulk_delete();
    "users/*" "user {1}": GET Admin users::get(name), PUT Admin "set" users::write(name), DELETE Admin "delete" users::delete(name);
    "users/*/permissions": GET Admin permissions::of_user(name);
    "users/*/topic-permissions": GET Admin permissions::topics_of_user(name);
    "user-limits": GET Any limits::list_user_limits();
    "user-limits/*": GET Any limits::get_user_limits(name);
    "user-limits/*/*" "limit {2} of user {1}":
        PUT Admin "set" limits::change_user_limit(user, name), DELETE Admin "delete" limits::change_user_limit(user, name);
    "permissions": GET Admin permissions::list_all();
    "permissions/*/*" "permissions of user {2} in vhost {1}":
        GET Admin permissions::get(vhost, user), PUT Admin "set" permissions::write(vhost, user),
        DELETE Admin "delete" permissions::delete(vhost, user);
    "topic-permissions": GET Admin permissions::all_topics();
    "topic-permissions/*/*" "topic permissions of user {2} in vhost {1}":
        GET Admin permissions::topics(vhost, user), PUT Admin "set" permissions::write_topic(vhost, user),
        DELETE Admin "delete" permissions::delete_topics(vhost, user);
    "topic-permissions/*/*/*" "topic permission of user {2} for exchange {3} in vhost {1}":
        DELETE Admin "delete" permissions::delete_topic(vhost, user, exchange);

    "exchanges": GET Any exchanges::list_all();
    "exchanges/{v}": GET Any exchanges::list_all();
    "exchanges/{v}/*" "exchange {2} in vhost {1}":
        GET Any exchanges::get(vhost, name), PUT Any "declare" exchanges::declare(vhost, name),
        DELETE Any "delete" exchanges::delete(vhost, name);
    "exchanges/{v}/*/publish": POST Any "" messages::publish(vhost, exchange);
    "exchanges/{v}/*/bindings/*": GET Any bindings::list_for_exchange(vhost, exchange, end);

    "queues": GET Any queues::list_all();
    "queues/detailed": GET Any queues::list_all();
    "queues/quorum/{v}/*/status": GET Any quorum::status(vhost, queue);
    "queues/quorum/{v}/*/replicas/add" "a replica of queue {3} in vhost {2}": POST Admin "add" quorum::refuse_replica_change();
    "queues/quorum/{v}/*/replicas/delete" "a replica of queue {3} in vhost {2}": DELETE Admin "delete" quorum::refuse_replica_change();
    "queues/quorum/replicas/on/*/grow" "replicas of queues on node {4}": POST Admin "add" quorum::refuse_replica_change();
    "queues/quorum/replicas/on/*/shrink" "replicas of queues on node {4}": DELETE Admin "delete" quorum::refuse_replica_change();
    "queues/{v}": GET Any queues::list_all();
    "queues/{v}/*" "queue {2} in vhost {1}":
        GET Any queues::get(vhost, name), PUT Any "declare" queues::declare(vhost, name), DELETE Any "delete" queues::delete(vhost, name);
    "queues/{v}/*/bindings": GET Any bindings::list_for_queue(vhost, queue);
    "queues/{v}/*/contents" "queue {2} in vhost {1}": DELETE Any "purge" queues::purge(vhost, name);
    "queues/{v}/*/pause" "queue {2} in vhost {1}": PUT Any "pause" queue_pause::pause(vhost, name);
    "queues/{v}/*/resume" "queue {2} in vhost {1}": PUT Any "resume" queue_pause::resume(vhost, name);
    "queues/{v}/*/cancel" "queue {2} in vhost {1}": POST Any "cancel a message in" message_keys::cancel(vhost, name);
    "queues/{v}/*/reschedule" "queue {2} in vhost {1}": POST Any "reschedule a message in" message_keys::reschedule(vhost, name);
    "queues/{v}/*/get": POST Any "" messages::get(vhost, queue);
    "queues/{v}/*/actions" "queue {2} in vhost {1}": POST Admin "act on" queues::post_action(vhost, name);
    "bindings": GET Any bindings::all();
    "bindings/{v}": GET Any bindings::all();
    "bindings/{v}/e/*/*/*" "exchange {3} to {5} in vhost {1}":
        GET Any bindings::list_between(vhost, source, kind, destination), POST Any "bind" bindings::bind(vhost, source, kind, destination);
    "bindings/{v}/e/*/*/*/*" "exchange {3} from {5} in vhost {1}, key {6}":
        GET Any bindings::one(vhost, source, kind, destination, key),
        DELETE Any "unbind" bindings::unbind(vhost, source, kind, destination, key);

    "consumers": GET Any channels::list_consumers();
    "consumers/{v}": GET Vhost channels::list_consumers();
    "connections": GET Any connections::all();
    "connections/username/*" "connections of user {2}":
        GET Any connections::list_for_user(user), DELETE Any "close" connections::close_for_user(user);
    "connections/*" "connection {1}": GET Any connections::one(name), DELETE Any "close" connections::close(name);
    "connections/*/channels": GET Any connections::channels_of(name);
    "connections/*/sessions": GET Any streams::sessions_of(name);
    "channels": GET Any connections::channels();
    "channels/*": GET Any connections::channel(name);

    "policies": GET Any policies::list_all();
    "policies/{v}": GET Any policies::list_all();
    "policies/{v}/*" "policy {2} in vhost {1}":
        GET Policy policies::get(vhost, name), PUT Policy "set" policies::write(vhost, name),
        DELETE Policy "delete" policies::delete(vhost, name);
    "operator-policies": GET Any policies::list_all();
    "operator-policies/{v}": GET Any policies::list_all();
    "operator-policies/{v}/*" "operator policy {2} in vhost {1}":
        GET Any policies::get(vhost, name), PUT Admin "set" policies::write(vhost, name),
        DELETE Admin "delete" policies::delete(vhost, name);
    "parameters": GET Policy policies::parameters();
    "parameters/*": GET Policy policies::parameters();
    "parameters/*/{v}": GET Policy policies::parameters();
    "parameters/*/{v}/*" "parameter {3} of {1} in vhost {2}":
        GET Policy policies::parameter(), PUT Policy "set" policies::write_parameter(component, vhost, name),
        DELETE Policy "delete" policies::delete_parameter(component, vhost, name);
    "global-parameters": GET Policy policies::globals();
    "global-parameters/*" "global parameter {1}":
        GET Policy policies::global(name), PUT Policy "set" policies::write_global(name),
        DELETE Policy "delete" policies::delete_global(name);
    "definitions" "definitions": GET Admin definitions::export(), POST Admin "import" import::post_definitions();
    "definitions/{v}" "definitions into vhost {1}": GET Admin definitions::export(), POST Admin "import" import::post_definitions();
    "all-configuration" "definitions": GET Admin definitions::export(), POST Admin "import" import::post_definitions();
    "all-configuration/{v}" "definitions into vhost {1}": GET Admin definitions::export(), POST Admin "import" import::post_definitions();

    "shovels": GET Monitor shovels::list_all();
    "shovels/{v}": GET Monitor shovels::list_all();
    "shovels/vhost/{v}/*" "shovel {3} in vhost {2}":
        GET Policy shovels::get(vhost, name), DELETE Policy "delete" shovels::delete(vhost, name);
    "shovels/vhost/{v}/*/restart" "shovel {3} in vhost {2}": DELETE Policy "restart" shovels::restart_anywhere(vhost, name);
    "federation-links": GET Any federation::list_all();
    "federation-links/{v}": GET Any federation::list_all();
    "federation-links/state/down": GET Any federation::list_all();
    "federation-links/{v}/state/down": GET Any federation::list_all();
    "federation-links/vhost/{v}/*/*/restart" "federation link {3} in vhost {2}": DELETE Policy "restart" federation::restart(vhost, id);

    "stream/connections": GET Any streams::connections();
    "stream/connections/{v}": GET Any streams::connections();
    "stream/connections/{v}/*": GET Any streams::connection(vhost, name);
    "stream/connections/{v}/*/*": GET Any streams::members_of_connection(vhost, name, kind);
    "stream/publishers": GET Any streams::publishers();
    "stream/publishers/{v}": GET Any streams::publishers();
    "stream/publishers/{v}/*": GET Any streams::publishers_of(vhost, stream);
    "stream/consumers": GET Any streams::consumers();
    "stream/consumers/{v}": GET Any streams::consumers();
    "stream/super-streams/{v}/*" "super stream {3} in vhost {2}":
        PUT Vhost "create" streams::put_super_stream(vhost, name), DELETE Vhost "delete" streams::delete_super_stream(vhost, name);
    "stream/{v}/*/tracking": GET Vhost streams::tracking(vhost, name);
    "stream/{v}/*/tracking/*" "offset {4} of stream {2} in vhost {1}": DELETE Admin "reset" streams::reset_offset(vhost, name, reference);

    "leveret/auth-cache" "the authentication cache": DELETE Admin "clear" logins::clear_cache();
    "leveret/oauth/*": POST Public "" logins::browser_step(step);
    "leveret/test-login" "a login": POST Admin "test" logins::test();
    "leveret/doctor": GET Monitor doctor::get_report();
    "leveret/outage": GET Any doctor::get_outage();
    "leveret/sets": GET Monitor sets::set_status();
    "leveret/balance": GET Monitor balance::get_report();
    "leveret/tier": GET Monitor tier::get_report();
    "leveret/tier/check" "the bucket": POST Admin "check" tier::start_check();
    "leveret/tier/claim" "the bucket": POST Admin "claim" tier::claim();
    "leveret/tier/objects/*" "object {3}": DELETE Admin "discard" tier::discard(key);
    "leveret/configuration": GET Admin configuration::get_configuration();
    "leveret/events": GET Monitor events::get_events();
    "leveret/log": GET Monitor log::get_log();
    "leveret/log/level" "the log's level": PUT Admin "set" log::set_level();
    "leveret/backup": GET Admin overview::backup();
    "leveret/trace/{v}": GET Monitor trace::trace_response(vhost);
    "leveret/queues/{v}/*/messages" "messages of queue {3} in vhost {2}":
        GET Any peek::messages(vhost, queue), POST Any "act on" message_actions::apply_action(vhost, queue);
    "leveret/queues/{v}/*/rewind" "queue {3} in vhost {2}": POST Any "rewind" peek::rewind(vhost, queue);
    "leveret/queues/{v}/*/settings" "settings of queue {3} in vhost {2}": PUT Any "set" queue_settings::put_settings(vhost, queue);
    "leveret/connections" "connections": POST Any "act on" connections::bulk_action();
    "leveret/shovels/{v}": GET Policy shovels::ended(vhost);
    "leveret/migration" "the migration":
        GET Monitor migration::get_status(), POST Admin "check or start" migration::start(), DELETE Admin "abort" migration::abort();
    "leveret/migration/finish" "the migration": PUT Admin "finish" migration::finish();
    "leveret/event-exchange" "the event exchange":
        PUT Admin "enable" exchanges::set_event_exchange(), DELETE Admin "disable" exchanges::set_event_exchange();
    "leveret/topics": GET Any topics::list_topics();
    "leveret/topics/{v}": GET Any topics::list_topics();
    "leveret/topics/{v}/*": GET Any topics::get_topic(vhost, name);
    "leveret/subscriptions": GET Any topics::list_subscriptions();
    "leveret/subscriptions/{v}": GET Any topics::list_subscriptions();
    "leveret/subscriptions/{v}/*": GET Any topics::list_for_topic(vhost, topic);
    "leveret/subscriptions/{v}/*/*": GET Any topics::get_subscription(vhost, topic, name);
    "leveret/mqtt/sessions": GET Monitor mqtt::list_sessions();
    "leveret/mqtt/sessions/{v}": GET Monitor mqtt::list_sessions();
    "leveret/mqtt/sessions/{v}/*" "MQTT session {4} in vhost {3}":
        GET Monitor mqtt::get_session(vhost, id), DELETE Admin "delete" mqtt::delete_session(vhost, id);
    "leveret/mqtt/sessions/{v}/*/subscriptions/*" "subscription {6} of MQTT session {4} in vhost {3}":
        DELETE Admin "delete" mqtt::delete_subscription(vhost, id, filter);
    "leveret/mqtt/retained": GET Admin mqtt::list_retained();
    "leveret/mqtt/retained/{v}": GET Admin mqtt::list_retained();
    "leveret/mqtt/retained/{v}/*" "retained message {4} in vhost {3}":
        GET Admin mqtt::get_retained(vhost, topic), DELETE Admin "delete" mqtt::delete_retained(vhost, topic);
    "leveret/permissions": GET Any permissions::of_caller();
    "leveret/receipts": POST Any "" receipts::settle_by_receipt();
    "leveret/keys" "an access key": GET Any keys::list_all(), POST Any "make" keys::create();
    "leveret/keys/*" "access key {2}": GET Any keys::get(id), PUT Any "import" keys::import(id), DELETE Any "end" keys::delete(id);
};

/// Returns the audit verb of a method. Compilation fails if a method other than GET has none.
const fn verb(method: &str, verbs: &[&'static str]) -> &'static str {
    match verbs {
        [verb] => verb,
        _ => {
            assert!(
                matches!(method.as_bytes(), b"GET"),
                "a mutating method must specify an audit verb, which may be empty"
            );
            ""
        }
    }
}

/// Returns the first `N` matched path segments, as a handler's arguments. An argument that the path lacks is empty.
fn first<'a, const N: usize>(names: &[&'a str]) -> [&'a str; N] {
    array::from_fn(|at| names.get(at).copied().unwrap_or_default())
}

/// Finds the route for a path.
pub fn find(path: &[&str]) -> Option<&'static ApiRoute> {
    TABLE.iter().find(|route| route.is_match(path))
}

impl ApiRoute {
    fn is_match(&self, path: &[&str]) -> bool {
        let pattern = self.path.split('/');
        let is_match =
            |(part, segment): (&str, &&str)| part == "*" || part == "{v}" || part == *segment;
        pattern.clone().count() == path.len() && pattern.zip(path).all(is_match)
    }

    /// Returns the value of the `Allow` header.
    pub fn allow(&self) -> String {
        let mut methods: Vec<&str> = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.method)
            .collect();
        if methods.contains(&"GET") {
            methods.insert(0, "HEAD");
        }
        methods.push("OPTIONS");
        methods.join(", ")
    }

    /// Returns the endpoint for a method, if the route supports it.
    pub fn endpoint(&self, method: &str) -> Option<&'static Endpoint> {
        self.endpoints
            .iter()
            .find(|endpoint| endpoint.method == method)
    }

    /// Returns the verb and object of an endpoint's audit event, if it is audited.
    pub fn audit_action(&self, endpoint: &Endpoint) -> Option<(&'static str, &'static str)> {
        (!endpoint.verb.is_empty()).then_some((endpoint.verb, self.object))
    }

    /// Authorises the request and runs the handler.
    pub async fn handle(&self, endpoint: &Endpoint, context: &Context) -> HandlerResult {
        if endpoint.tag != Public {
            self.authorize(endpoint, context)?;
        }
        let path = context.path();
        let parts = self.path.split('/').zip(&path);
        let names: Vec<&str> = parts
            .filter(|(part, _)| matches!(*part, "*" | "{v}"))
            .map(|(_, name)| *name)
            .collect();
        (endpoint.handler)(context, &names).await
    }

    /// Returns the virtual host in a path, if any.
    pub fn vhost<'a>(&self, path: &[&'a str]) -> Option<&'a str> {
        let at = self.path.split('/').position(|part| part == "{v}")?;
        path.get(at).copied()
    }

    /// Checks that the user may use the endpoint.
    ///
    /// # Errors
    /// 401 if not, or 404 if the path's virtual host does not exist.
    fn authorize(&self, endpoint: &Endpoint, context: &Context) -> Result<(), ApiError> {
        let (reads, caller) = (context.is_method("GET"), &context.caller);
        let refuse = |reason| Err(ApiError::not_authorised(reason));
        match endpoint.tag {
            Admin if !caller.is_administrator() => return refuse("Not administrator user"),
            Monitor if !caller.is_monitor() => return refuse("Not monitor user"),
            Policy if !caller.is_policymaker() => {
                return refuse("User not authorised to access object");
            }
            _ => {}
        }
        let path = context.path();
        let Some(vhost) = self.vhost(&path) else {
            return Ok(());
        };
        if !context.has_vhost(vhost) {
            return Err(match reads || context.is_method("DELETE") {
                true => ApiError::not_found(),
                false => ApiError::missing("vhost_not_found"),
            });
        }
        let allowed = match (reads, endpoint.tag) {
            (true, Vhost) => context.can_see_vhost(vhost),
            (true, _) => context.can_see_objects_in(vhost),
            (false, _) => context.has_vhost_access(vhost),
        };
        if !allowed && !caller.is_administrator() {
            return refuse("User not authorised to access virtual host");
        }
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_mutating_route_is_audited_or_explicitly_exempt() {
        for route in TABLE {
            let segments = route.path.split('/').count();
            for part in route.object.split('{').skip(1) {
                let at = part.split('}').next().and_then(|at| at.parse().ok());
                assert!(at.is_some_and(|at: usize| at < segments), "{}", route.path);
            }
            for endpoint in route
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.method != "GET")
            {
                let unaudited = endpoint.verb.is_empty();
                assert_eq!(unaudited, route.object.is_empty(), "{}", route.path);
            }
        }
    }
}
