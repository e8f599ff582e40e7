//! Generates the web UI's declarations of the API's types.

use std::collections::BTreeMap;
use std::{env, fs};

use ts_rs::{Config, TS, TypeVisitor};

const PATH: &str = "../../../compat-tests/page/api.d.ts";
const HEADER: &str = "\
// Generated from src/foundation/api-types by `UPDATE_TYPES=1 cargo test -p leveret-api-types`. Do not edit.
// The fields of flattened groups are declared as present. They can be absent, as can any field that `columns` omits.

/** The content of an open-ended value, such as a table of arguments, is not checked. */
type JsonValue = any;

/** The flattened `sampled` of a row. */
type Sampled<Name extends string> = Record<Name, number> & Record<`${string}_details`, JsonValue>;
";

/// Returns the types of a row's flattened options and maps, which ts-rs cannot derive.
fn flattened(row: &str) -> &'static str {
    match row {
        "QueueRow" => {
            " & QueueReplicas & QueueCounts & QueueStatistics & QueueConsumerTags & QueueDetails & Sampled<never>"
        }
        "ConnectionRow" => " & Sampled<'recv_oct' | 'send_oct'>",
        "NodeRow" => {
            " & NodeProcess & Sampled<'fd_used' | 'sockets_used' | 'proc_used' | 'mem_used' | 'disk_free'>"
        }
        "VhostRow" => " & Sampled<'messages' | 'messages_ready' | 'messages_unacknowledged'>",
        "RewindResult" => " & RewindCopy",
        // The web UI reads the fields of a state without testing for the state.
        "ShovelRow" => " & Partial<RunningShovel> & { reason?: string }",
        _ => "",
    }
}

/// The declarations of the visited types and of those that they contain, by name.
struct Declarations(Config, BTreeMap<String, String>);

impl TypeVisitor for Declarations {
    fn visit<T: TS + 'static + ?Sized>(&mut self) {
        let name = T::output_path().map(|_| T::ident(&self.0));
        if let Some(name) = name.filter(|name| name != "JsonValue" && !self.1.contains_key(name)) {
            let (text, more) = (T::inline(&self.0), flattened(&name));
            let text = text
                .lines()
                .map(str::trim_end)
                .collect::<Vec<_>>()
                .join("\n");
            let declaration = format!("\ntype {name} = {text}{more};\n");
            self.1.insert(name, declaration);
            T::visit_dependencies(self);
        }
    }
}

#[test]
fn web_ui_has_the_current_types() {
    let mut all = Declarations(Config::new().with_large_int("number"), BTreeMap::new());
    macro_rules! visit {
        ($($module:ident::{$($name:ident),*}),*) => { $($(all.visit::<crate::$module::$name>();)*)* };
    }
    visit! {
        rows::{QueueRow, ConnectionRow, ChannelRow, NodeRow, ExchangeRow, BindingRow, VhostRow},
        rows::{QueueReplicas, QueueCounts, QueueStatistics, QueueConsumerTags, QueueDetails, NodeProcess},
        rows::{UserRow, PermissionRow, TopicPermissionRow, PolicyRow, ParameterRow, GlobalParameterRow, FederationLinkRow, LimitRow},
        balance::{BalanceReport}, configuration::{ConfigurationRow}, doctor::{DoctorReport},
        keys::{AccessKeyRow, CreatedAccessKey}, sets::{SetStatus}, shovels::{ShovelRow, RunningShovel, EndedShovel},
        messages::{MessagePage, MessageRow, MessageActionResult, RewindResult, RewindCopy}, trace::{TracePage},
        overview::{Overview, FeatureFlag, DeprecatedFeature, Identity}, node::{LogPage, EventPage, OutageCounts, QuorumMember},
        protocols::{TopicRow, SubscriptionRow, MqttSessionRow, MqttSessionDetails, RetainedRow, RetainedDetails},
        protocols::{StreamMember, StreamPublisherRow, StreamConsumerRow, StreamTracking}
    }
    let current = HEADER.to_owned() + &all.1.into_values().collect::<String>();
    if env::var_os("UPDATE_TYPES").is_some() {
        assert!(fs::write(PATH, &current).is_ok(), "cannot write {PATH}");
    }
    assert!(
        fs::read_to_string(PATH).is_ok_and(|committed| committed == current),
        "compat-tests/page/api.d.ts is outdated: run `UPDATE_TYPES=1 cargo test -p leveret-api-types`"
    );
}
