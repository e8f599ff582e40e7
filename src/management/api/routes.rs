//! Every path of the API: its methods, who may use them, who answers, and what is told of them in the log.
//!
//! Shape: one table, a path a row. In a path `*` stands for one segment, `{v}` for one that names a vhost; a handler is called with
//! the first of them, as many as it takes. The first row that fits counts. Invariant, which the compiler checks: a method that may
//! change something has its word for the log, or an empty one.

use std::array;
use std::pin::Pin;

use super::error::ApiError;
use super::{
    Context, Handled, bindings, configuration, connections, definitions, doctor, events, exchanges,
    given, health, import, keys, limits, log, look, messages, nodes, overview, permissions, pick,
    policies, queues, quorum, receipts, sets, shovels, trace, users, vhosts,
};

/// Who may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// Anybody, without credentials.
    Nobody,
    /// Any management tag; with a vhost in the path, one who may see what is in it.
    Any,
    /// Any management tag; with a vhost in the path, one who may see that it is there.
    Vhost,
    /// `monitoring`.
    Monitor,
    /// `policymaker`, with a vhost in the path one who may use it.
    Policy,
    /// `administrator`.
    Admin,
}

use Tag::{Admin, Any, Monitor, Nobody, Policy, Vhost};

/// One type for all; the compiler then checks each by itself.
type Doing<'a> = Pin<Box<dyn Future<Output = Handled> + Send + 'a>>;

/// A row of the table.
pub struct ApiRoute {
    path: &'static str,
    /// To what its methods do something: `{1}` is the path's second segment.
    object: &'static str,
    ways: &'static [Way],
}

/// What a method does at a path.
pub struct Way {
    pub method: &'static str,
    /// Who may.
    pub tag: Tag,
    /// What it does to the row's object; empty where nothing is told.
    verb: &'static str,
    handler: for<'a> fn(&'a Context, &[&'a str]) -> Doing<'a>,
}

/// A path, to what something is done there if anything is, and its methods: who may, the verb for the log, who answers.
macro_rules! table {
    ($($path:literal $($object:literal)?: $(
        $method:ident $tag:ident $($verb:literal)? $($handler:ident)::+($($name:ident),*)
    ),+;)+) => {
        &[$(ApiRoute {
            path: $path,
            object: concat!($($object)?),
            ways: &[$(Way {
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
    "overview": GET Any overview::answer();
    "whoami": GET Any overview::whoami();
    "auth": GET Nobody overview::auth();
    "version": GET Nobody overview::version();
    "cluster-name" "the cluster's name": GET Any overview::name(), PUT Admin "set" overview::rename();
    "extensions": GET Any overview::extensions();
    "feature-flags": GET Any overview::feature_flags();
    "feature-flags/*/enable" "feature flag {1}": PUT Admin "enable" overview::enable(name);
    "deprecated-features": GET Any overview::deprecated_features();
    "deprecated-features/used": GET Any overview::deprecated_in_use();
    "rebalance/queues" "queues": POST Admin "rebalance" overview::nothing();
    "auth/attempts/*": GET Monitor overview::attempts(node), DELETE Admin "" overview::forget_attempts(node);
    "auth/attempts/*/source": GET Monitor overview::sources(node), DELETE Admin "" overview::sources(node);
    "auth/hash_password/*": GET Admin overview::hash(password);
    "login": POST Nobody "" overview::login(), DELETE Nobody "" overview::nothing();
    "reset": DELETE Admin "" overview::reset();
    "reset/*": DELETE Admin "" overview::reset_node(node);

    "nodes": GET Monitor nodes::all();
    "nodes/*": GET Monitor nodes::one(name);
    "nodes/*/memory": GET Monitor nodes::memory_of(name);
    "nodes/*/memory/relative": GET Monitor nodes::shares_of(name);
    "nodes/*/memory/ets": GET Monitor nodes::tables_of(name);
    "nodes/*/memory/ets/*": GET Monitor nodes::tables_of(name);

    "aliveness-test/{v}": GET Any health::alive();
    "healthchecks/node": GET Any health::alive();
    "healthchecks/node/*": GET Any health::node_alive(node);
    "health/checks/reached-target-cluster-size": GET Nobody health::reached_target();
    "health/checks/is-in-service": GET Nobody health::in_service();
    "health/checks/ready-to-serve-clients": GET Nobody health::ready();
    "health/checks/below-node-connection-limit": GET Nobody health::below_limit();
    "health/checks/alarms": GET Any health::alarms();
    "health/checks/local-alarms": GET Any health::local_alarms();
    "health/checks/virtual-hosts": GET Any health::alive();
    "health/checks/node-is-mirror-sync-critical": GET Any health::alive();
    "health/checks/node-is-quorum-critical": GET Any health::quorum_critical();
    "health/checks/port-listener/*": GET Any health::port(port);
    "health/checks/protocol-listener/*": GET Any health::protocols(names);
    "health/checks/certificate-expiration/*/*": GET Any health::certificates_expire(within, unit);
    "health/checks/metadata-store/initialized": GET Any health::topology_is_led();
    "health/checks/metadata-store/initialized/with-data": GET Any health::topology_is_led();
    "health/checks/quorum-queues-without-elected-leaders/all-vhosts": GET Any health::leaderless();
    "health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/*": GET Any health::leaderless_like(pattern);
    "health/checks/quorum-queues-without-elected-leaders/vhost/*": GET Any health::leaderless_in(vhost);
    "health/checks/quorum-queues-without-elected-leaders/vhost/*/pattern/*": GET Any health::leaderless_in_like(vhost, pattern);

    "vhosts": GET Any vhosts::all();
    "vhosts/*" "vhost {1}": GET Admin vhosts::one(name), PUT Admin "set" vhosts::write(name), DELETE Admin "delete" vhosts::delete(name);
    "vhosts/*/deletion/protection" "vhost {1} from deletion":
        POST Admin "protect" vhosts::protect(name), DELETE Admin "no longer protect" vhosts::unprotect(name);
    "vhosts/*/start/*" "vhost {1} on node {3}": POST Admin "start" vhosts::start(name, node);
    "vhosts/*/permissions": GET Admin permissions::of_vhost(name);
    "vhosts/*/topic-permissions": GET Admin permissions::topics_of_vhost(name);
    "vhosts/{v}/connections": GET Any connections::all();
    "vhosts/{v}/channels": GET Any connections::channels();
    "vhost-limits": GET Any limits::of_vhosts();
    "vhost-limits/{v}": GET Vhost limits::of_vhosts();
    "vhost-limits/*/*" "limit {2} of vhost {1}":
        PUT Admin "set" limits::set_of_vhost(vhost, name), DELETE Admin "delete" limits::lift_of_vhost(vhost, name);

    "users": GET Admin users::all();
    "users/without-permissions": GET Admin users::without_permissions();
    "users/bulk-delete" "users": POST Admin "delete" users::bulk_delete();
    "users/*" "user {1}": GET Admin users::one(name), PUT Admin "set" users::write(name), DELETE Admin "delete" users::delete(name);
    "users/*/permissions": GET Admin permissions::of_user(name);
    "users/*/topic-permissions": GET Admin permissions::topics_of_user(name);
    "user-limits": GET Any limits::of_users();
    "user-limits/*": GET Any limits::of_user(name);
    "user-limits/*/*" "limit {2} of user {1}":
        PUT Admin "set" limits::set_of_user(user, name), DELETE Admin "delete" limits::lift_of_user(user, name);
    "permissions": GET Admin permissions::all();
    "permissions/*/*" "permissions of user {2} in vhost {1}":
        GET Admin permissions::one(vhost, user), PUT Admin "set" permissions::write(vhost, user),
        DELETE Admin "delete" permissions::delete(vhost, user);
    "topic-permissions": GET Admin permissions::all_topics();
    "topic-permissions/*/*" "topic permissions of user {2} in vhost {1}":
        GET Admin permissions::topics(vhost, user), PUT Admin "set" permissions::write_topic(vhost, user),
        DELETE Admin "delete" permissions::delete_topics(vhost, user);
    "topic-permissions/*/*/*" "topic permission of user {2} for exchange {3} in vhost {1}":
        DELETE Admin "delete" permissions::delete_topic(vhost, user, exchange);

    "exchanges": GET Any exchanges::all();
    "exchanges/{v}": GET Any exchanges::all();
    "exchanges/{v}/*" "exchange {2} in vhost {1}":
        GET Any exchanges::one(vhost, name), PUT Any "declare" exchanges::declare(vhost, name),
        DELETE Any "delete" exchanges::delete(vhost, name);
    "exchanges/{v}/*/publish": POST Any "" messages::publish(vhost, exchange);
    "exchanges/{v}/*/bindings/*": GET Any bindings::of_exchange(vhost, exchange, end);

    "queues": GET Any queues::all();
    "queues/detailed": GET Any queues::all();
    "queues/quorum/{v}/*/status": GET Any quorum::status(vhost, queue);
    "queues/quorum/{v}/*/replicas/add" "a replica of queue {3} in vhost {2}": POST Admin "add" quorum::refuse();
    "queues/quorum/{v}/*/replicas/delete" "a replica of queue {3} in vhost {2}": DELETE Admin "delete" quorum::refuse();
    "queues/quorum/replicas/on/*/grow" "replicas of queues on node {4}": POST Admin "add" quorum::refuse();
    "queues/quorum/replicas/on/*/shrink" "replicas of queues on node {4}": DELETE Admin "delete" quorum::refuse();
    "queues/{v}": GET Any queues::all();
    "queues/{v}/*" "queue {2} in vhost {1}":
        GET Any queues::one(vhost, name), PUT Any "declare" queues::declare(vhost, name), DELETE Any "delete" queues::delete(vhost, name);
    "queues/{v}/*/bindings": GET Any bindings::of_queue(vhost, queue);
    "queues/{v}/*/contents" "queue {2} in vhost {1}": DELETE Any "purge" queues::purge(vhost, name);
    "queues/{v}/*/get": POST Any "" messages::get(vhost, queue);
    "queues/{v}/*/actions" "queue {2} in vhost {1}": POST Admin "act on" queues::act(vhost, name);
    "bindings": GET Any bindings::all();
    "bindings/{v}": GET Any bindings::all();
    "bindings/{v}/e/*/*/*" "exchange {3} to {5} in vhost {1}":
        GET Any bindings::between(vhost, source, kind, destination), POST Any "bind" bindings::bind(vhost, source, kind, destination);
    "bindings/{v}/e/*/*/*/*" "exchange {3} from {5} in vhost {1}, key {6}":
        GET Any bindings::one(vhost, source, kind, destination, key),
        DELETE Any "unbind" bindings::unbind(vhost, source, kind, destination, key);

    "consumers": GET Any connections::consumers();
    "consumers/{v}": GET Vhost connections::consumers();
    "connections": GET Any connections::all();
    "connections/username/*" "connections of user {2}":
        GET Any connections::of_user(user), DELETE Any "close" connections::close_of_user(user);
    "connections/*" "connection {1}": GET Any connections::one(name), DELETE Any "close" connections::close(name);
    "connections/*/channels": GET Any connections::channels_of(name);
    "connections/*/sessions": GET Any connections::sessions_of(name);
    "channels": GET Any connections::channels();
    "channels/*": GET Any connections::channel(name);

    "policies": GET Any policies::all();
    "policies/{v}": GET Any policies::all();
    "policies/{v}/*" "policy {2} in vhost {1}":
        GET Policy policies::one(vhost, name), PUT Policy "set" policies::write(vhost, name),
        DELETE Policy "delete" policies::delete(vhost, name);
    "operator-policies": GET Any policies::all();
    "operator-policies/{v}": GET Any policies::all();
    "operator-policies/{v}/*" "operator policy {2} in vhost {1}":
        GET Any policies::one(vhost, name), PUT Admin "set" policies::write(vhost, name),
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
    "definitions" "definitions": GET Admin definitions::answer(), POST Admin "import" import::answer();
    "definitions/{v}" "definitions into vhost {1}": GET Admin definitions::answer(), POST Admin "import" import::answer();
    "all-configuration" "definitions": GET Admin definitions::answer(), POST Admin "import" import::answer();
    "all-configuration/{v}" "definitions into vhost {1}": GET Admin definitions::answer(), POST Admin "import" import::answer();

    "shovels": GET Monitor shovels::all();
    "shovels/{v}": GET Monitor shovels::all();
    "shovels/vhost/{v}/*" "shovel {3} in vhost {2}":
        GET Policy shovels::one(vhost, name), DELETE Policy "delete" shovels::delete(vhost, name);
    "shovels/vhost/{v}/*/restart" "shovel {3} in vhost {2}": DELETE Policy "restart" shovels::start_anew(vhost, name);
    // What is not there has nothing to list.
    "federation-links": GET Any overview::none();
    "federation-links/{v}": GET Any overview::none();
    "federation-links/state/down": GET Any overview::none();
    "stream/connections": GET Any overview::none();
    "stream/connections/{v}": GET Any overview::none();
    "stream/publishers": GET Any overview::none();
    "stream/publishers/{v}": GET Any overview::none();
    "stream/publishers/{v}/*": GET Any overview::none();
    "stream/consumers": GET Any overview::none();
    "stream/consumers/{v}": GET Any overview::none();

    "leveret/doctor": GET Monitor doctor::answer();
    "leveret/sets": GET Monitor sets::answer();
    "leveret/configuration": GET Admin configuration::answer();
    "leveret/events": GET Monitor events::answer();
    "leveret/log": GET Monitor log::answer();
    "leveret/log/level" "the log's level": PUT Admin "set" log::set_level();
    "leveret/backup": GET Admin overview::backup();
    "leveret/trace/{v}": GET Monitor trace::answer(vhost);
    "leveret/queues/{v}/*/messages" "messages of queue {3} in vhost {2}":
        GET Any look::messages(vhost, queue), POST Any "act on" pick::answer(vhost, queue);
    "leveret/queues/{v}/*/rewind" "queue {3} in vhost {2}": POST Any "rewind" look::rewind(vhost, queue);
    "leveret/queues/{v}/*/settings" "settings of queue {3} in vhost {2}": PUT Any "set" given::answer(vhost, queue);
    "leveret/connections" "connections": POST Any "act on" connections::many();
    "leveret/shovels/{v}": GET Policy shovels::ended(vhost);
    "leveret/permissions": GET Any permissions::own();
    "leveret/receipts": POST Any "" receipts::answer();
    "leveret/keys" "an access key": GET Any keys::all(), POST Any "make" keys::make();
    "leveret/keys/*" "access key {2}": GET Any keys::one(id), PUT Any "import" keys::import(id), DELETE Any "end" keys::end(id);
};

/// The verb that a row gives, if its method needs one.
const fn verb(method: &str, given: &[&'static str]) -> &'static str {
    match given {
        [verb] => verb,
        _ => {
            assert!(
                matches!(method.as_bytes(), b"GET"),
                "a method that changes something has a verb, or an empty one"
            );
            ""
        }
    }
}

/// As many of the path's names as a handler takes.
fn first<'a, const N: usize>(names: &[&'a str]) -> [&'a str; N] {
    array::from_fn(|at| names.get(at).copied().unwrap_or_default())
}

/// The row of a path.
pub fn find(path: &[&str]) -> Option<&'static ApiRoute> {
    TABLE.iter().find(|route| route.fits(path))
}

impl ApiRoute {
    fn fits(&self, path: &[&str]) -> bool {
        let pattern = self.path.split('/');
        let fits =
            |(part, segment): (&str, &&str)| part == "*" || part == "{v}" || part == *segment;
        pattern.clone().count() == path.len() && pattern.zip(path).all(fits)
    }

    /// What `Allow` says.
    pub fn allow(&self) -> String {
        let mut methods: Vec<&str> = self.ways.iter().map(|way| way.method).collect();
        if methods.contains(&"GET") {
            methods.insert(0, "HEAD");
        }
        methods.push("OPTIONS");
        methods.join(", ")
    }

    /// What a method does here, if it is one of the path's.
    pub fn way(&self, method: &str) -> Option<&'static Way> {
        self.ways.iter().find(|way| way.method == method)
    }

    /// What a method does to what, where that is told.
    pub fn deed(&self, way: &Way) -> Option<(&'static str, &'static str)> {
        (!way.verb.is_empty()).then_some((way.verb, self.object))
    }

    /// Answers who may ask.
    pub async fn answer(&self, way: &Way, context: &Context) -> Handled {
        if way.tag != Nobody {
            self.check(way, context)?;
        }
        let path = context.path();
        let parts = self.path.split('/').zip(&path);
        let names: Vec<&str> = parts
            .filter(|(part, _)| matches!(*part, "*" | "{v}"))
            .map(|(_, name)| *name)
            .collect();
        (way.handler)(context, &names).await
    }

    /// The vhost that a path names.
    pub fn vhost<'a>(&self, path: &[&'a str]) -> Option<&'a str> {
        let at = self.path.split('/').position(|part| part == "{v}")?;
        path.get(at).copied()
    }

    /// Whether the user may; what is in no vhost is as if it did not exist.
    ///
    /// # Errors
    /// 401, 404.
    fn check(&self, way: &Way, context: &Context) -> Result<(), ApiError> {
        let (reads, who) = (context.is("GET"), &context.who);
        let refuse = |reason| Err(ApiError::not_authorised(reason));
        match way.tag {
            Admin if !who.is_administrator() => return refuse("Not administrator user"),
            Monitor if !who.is_monitor() => return refuse("Not monitor user"),
            Policy if !who.is_policymaker() => {
                return refuse("User not authorised to access object");
            }
            _ => {}
        }
        let path = context.path();
        let Some(vhost) = self.vhost(&path) else {
            return Ok(());
        };
        if !context.has_vhost(vhost) {
            return Err(match reads || context.is("DELETE") {
                true => ApiError::not_found(),
                false => ApiError::missing("vhost_not_found"),
            });
        }
        let seen = match (reads, way.tag) {
            (true, Vhost) => context.sees_vhost(vhost),
            (true, _) => context.sees(vhost),
            (false, _) => context.may_use(vhost),
        };
        if !seen && !who.is_administrator() {
            return refuse("User not authorised to access virtual host");
        }
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_route_that_changes_something_is_told_or_known_not_to_be() {
        for route in TABLE {
            let segments = route.path.split('/').count();
            for part in route.object.split('{').skip(1) {
                let at = part.split('}').next().and_then(|at| at.parse().ok());
                assert!(at.is_some_and(|at: usize| at < segments), "{}", route.path);
            }
            for way in route.ways.iter().filter(|way| way.method != "GET") {
                let silent = way.verb.is_empty();
                assert_eq!(silent, route.object.is_empty(), "{}", route.path);
            }
        }
    }
}
