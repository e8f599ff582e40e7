//! Imports definitions exported by Leveret or by RabbitMQ 3.8 to 4.x.
//!
//! Importing is idempotent. Sections are imported in dependency order, [`CONCURRENCY`] rows at a time. The first invalid row stops the
//! import, and the error names it. As in RabbitMQ, existing users and policies are replaced, while existing queues and exchanges are left
//! unchanged. Mirroring keys (`ha-*`) are dropped.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use multer::Multipart;
use serde_json::{Map, Value, json};
use tokio::sync::OnceCell;

use super::auth::ApiUser;
use super::definitions::invalid_definition;
use super::error::ApiError;
use super::internal::context;
use super::request::JsonBody;
use super::{
    Api, ApiResponse, Context, HandlerResult, json as values, permissions, policies,
    queue_settings, users, vhosts,
};
use leveret_core::DirectClient;
use leveret_core::deadline::has_timed_out;
use leveret_topology::{Destination, PolicyScope, SettingsCommand, Topology, TopologyCommand};

/// The number of rows imported concurrently.
const CONCURRENCY: usize = 64;

pub async fn post_definitions(context: &Context) -> HandlerResult {
    let vhost = context.vhost();
    let content_type = context.request.header("content-type").unwrap_or_default();
    if !content_type.starts_with("multipart/form-data") {
        context.request.require_json_content_type()?;
        apply_request(context, &context.request.object()?, vhost).await?;
        return Ok(ApiResponse::NoContent);
    }
    let form = multipart_form(context, content_type).await?;
    let file = form.get("file");
    let file = file.ok_or_else(|| ApiError::bad_request("malformed form"))?;
    if file.trim_ascii().is_empty() {
        return Err(ApiError::bad_request("not_json"));
    }
    let document = JsonBody::read_file(file)?;
    apply_request(context, &document, vhost).await?;
    // A web page that submits the form can specify where to redirect afterwards.
    Ok(match form.get("redirect") {
        Some(location) => ApiResponse::SeeOther(String::from_utf8_lossy(location).into_owned()),
        None => ApiResponse::NoContent,
    })
}

/// Parses a multipart form into its fields, by name.
async fn multipart_form(
    context: &Context,
    content_type: &str,
) -> Result<HashMap<String, Bytes>, ApiError> {
    let malformed = |_| ApiError::bad_request("malformed form");
    let boundary = multer::parse_boundary(content_type).map_err(malformed)?;
    let body = Ok::<_, !>(Bytes::copy_from_slice(&context.request.body));
    let mut multipart_form = Multipart::new(stream::iter([body]), boundary);
    let mut fields = HashMap::new();
    while let Some(field) = multipart_form.next_field().await.map_err(malformed)? {
        if let Some(name) = field.name().map(str::to_owned) {
            fields.insert(name, field.bytes().await.map_err(malformed)?);
        }
    }
    Ok(fields)
}

/// Imports definitions at startup, before clients are accepted.
///
/// # Errors
/// Describes the first invalid row. Earlier rows remain imported.
pub async fn import_at_startup(api: &Arc<Api>, document: &[u8]) -> Result<(), ApiError> {
    let document = JsonBody::read_file(document)?;
    let context = context(api, ApiUser::default());
    apply(&context, &document, None).await
}

type Row = JsonBody;

fn rows(document: &JsonBody, key: &str) -> Result<Vec<Row>, ApiError> {
    let list = match document.get(key) {
        None => return Ok(Vec::new()),
        Some(Value::Array(list)) => list,
        Some(_) => return Err(ApiError::bad_request(format!("{key} must be a list"))),
    };
    let row = |value: &Value| match value {
        Value::Object(object) => Ok(JsonBody(object.clone())),
        _ => Err(ApiError::bad_request(format!(
            "{key} must be a list of objects"
        ))),
    };
    list.iter().map(row).collect()
}

fn text(row: &Row, key: &str) -> Result<String, ApiError> {
    row.require(&[key])?;
    Ok(row.text(key)?.unwrap_or_default())
}

struct Import<'a> {
    context: &'a Context,
    vhost: Option<&'a str>,
    /// Password hashes that specify no algorithm are MD5, as before RabbitMQ 3.6.
    md5_by_default: bool,
    /// Whether the cluster supports queue settings, tags and account IDs. Determined by the first row that has any.
    settings_supported: OnceCell<bool>,
}

type Step = for<'a> fn(&'a Import<'a>, String, Row) -> BoxFuture<'a, Result<(), ApiError>>;

/// A section of the document: its JSON key, the field that names a row, the label for errors, and the import function.
struct Section {
    key: &'static str,
    name_key: &'static str,
    label: &'static str,
    step: Step,
}

const fn section(
    key: &'static str,
    name_key: &'static str,
    label: &'static str,
    step: Step,
) -> Section {
    Section {
        key,
        name_key,
        label,
        step,
    }
}

/// The first sections to import. Like permissions and global parameters, they are skipped when importing into a single virtual host.
static USERS_AND_VHOSTS: [Section; 2] = [
    section("users", "name", "user", |import, name, row| {
        Box::pin(async move { import.user(&name, &row).await })
    }),
    section("vhosts", "name", "vhost", |import, name, row| {
        Box::pin(async move { import.vhost(&name, &row).await })
    }),
];
static PERMISSIONS: [Section; 1] = [section(
    "permissions",
    "user",
    "permissions of",
    |import, name, row| {
        Box::pin(async move { import.permissions("permissions", &name, &row).await })
    },
)];
static EXCHANGES: [Section; 1] = [section(
    "exchanges",
    "name",
    "exchange",
    |import, name, row| Box::pin(async move { import.exchange(name, &row).await }),
)];
static TOPIC_PERMISSIONS_AND_GLOBALS: [Section; 2] = [
    section(
        "topic_permissions",
        "user",
        "topic permissions of",
        |import, name, row| {
            Box::pin(async move { import.permissions("topic_permissions", &name, &row).await })
        },
    ),
    section(
        "global_parameters",
        "name",
        "global parameter",
        |import, name, row| {
            Box::pin(async move {
                let value = values::to_amqp(row.get("value").unwrap_or(&Value::Null))?;
                import
                    .apply_setting(SettingsCommand::PutGlobal { name, value })
                    .await
            })
        },
    ),
];
static VHOST_OBJECTS: [Section; 4] = [
    section("parameters", "name", "parameter", |import, name, row| {
        Box::pin(async move { import.parameter(&name, &row).await })
    }),
    section("policies", "name", "policy", |import, name, row| {
        Box::pin(async move { import.policy(PolicyScope::User, &name, &row).await })
    }),
    section("queues", "name", "queue", |import, name, row| {
        Box::pin(async move { import.queue(name, &row).await })
    }),
    section("bindings", "source", "binding of", |import, name, row| {
        Box::pin(async move { import.binding(name, &row).await })
    }),
];

/// Imports a client's document, and waits until its policies are in effect.
async fn apply_request(
    context: &Context,
    document: &JsonBody,
    vhost: Option<&str>,
) -> Result<(), ApiError> {
    let cluster = &context.node().cluster;
    let version = cluster.topology().policies_version();
    let result = apply(context, document, vhost).await;
    if cluster.topology().policies_version() != version {
        policies::await_in_effect(context).await;
    }
    result
}

async fn apply(
    context: &Context,
    document: &JsonBody,
    vhost: Option<&str>,
) -> Result<(), ApiError> {
    let import = Import {
        context,
        vhost,
        md5_by_default: before_3_6(document),
        settings_supported: OnceCell::new(),
    };
    if vhost.is_none() {
        import.sections(document, &USERS_AND_VHOSTS).await?;
    }
    import.check_queue_limits(document)?;
    if vhost.is_none() {
        import.sections(document, &PERMISSIONS).await?;
    }
    import.sections(document, &EXCHANGES).await?;
    if vhost.is_none() {
        import
            .sections(document, &TOPIC_PERMISSIONS_AND_GLOBALS)
            .await?;
    }
    import.sections(document, &VHOST_OBJECTS).await
}

/// Whether the document was exported by a RabbitMQ version before 3.6.
fn before_3_6(document: &JsonBody) -> bool {
    let version = ["rabbitmq_version", "rabbit_version"];
    let version = version.iter().find_map(|key| document.get(key)?.as_str());
    let mut numbers = version.unwrap_or("4.0").split('.').map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor) < (3, 6),
        _ => false,
    }
}

impl Import<'_> {
    async fn sections(&self, document: &JsonBody, sections: &[Section]) -> Result<(), ApiError> {
        for section in sections {
            let mut named = Vec::new();
            for (number, row) in (1..).zip(rows(document, section.key)?) {
                let name = text(&row, section.name_key).map_err(|error| {
                    invalid_definition(&format!("entry {number} of {}", section.key), &error)
                })?;
                named.push((name, row));
            }
            // Import rows concurrently, so that many share one entry of the topology's log.
            let steps = stream::iter(named).map(|(name, row)| {
                let subject = format!("{} {name}", section.label);
                let step = (section.step)(self, name, row);
                async move {
                    if has_timed_out() {
                        return Err(ApiError::unavailable("The import timed out."));
                    }
                    step.await
                        .map_err(|error| invalid_definition(&subject, &error))
                }
            });
            let mut steps = steps.buffered(CONCURRENCY);
            while let Some(done) = steps.next().await {
                done?;
            }
        }
        Ok(())
    }

    /// Fails before any queue is declared if the import would exceed a virtual host's queue limit.
    fn check_queue_limits(&self, document: &JsonBody) -> Result<(), ApiError> {
        let mut queues_by_vhost: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for row in rows(document, "queues")? {
            // The import reports a row without a name.
            let Ok(name) = text(&row, "name") else {
                continue;
            };
            if name.starts_with("amq.") {
                // The import skips this queue.
                continue;
            }
            queues_by_vhost
                .entry(self.vhost_of(&row)?)
                .or_default()
                .push(name);
        }
        let topology = &self.context.node().cluster.topology();
        topology.read(|topology| {
            for (vhost, names) in &queues_by_vhost {
                let settings = topology.vhost_table().settings(vhost);
                let limit = settings.and_then(|settings| settings.max_queues);
                let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
                    continue;
                };
                let existing = topology
                    .listed_queues()
                    .filter(|queue| *queue.vhost == **vhost);
                let new = names
                    .iter()
                    .filter(|name| topology.queue(vhost, name).is_none());
                if existing.count() + new.count() > limit {
                    let reason =
                        format!("queue limit in vhost '{vhost}' ({limit}) would be exceeded");
                    return Err(ApiError::bad_request(reason));
                }
            }
            Ok(())
        })
    }

    fn exists(
        &self,
        row: &Row,
        predicate: impl Fn(&Topology, &str) -> bool,
    ) -> Result<bool, ApiError> {
        let vhost = self.vhost_of(row)?;
        let topology = &self.context.node().cluster.topology();
        Ok(topology.read(|topology| predicate(topology, &vhost)))
    }

    async fn apply_setting(&self, command: SettingsCommand) -> Result<(), ApiError> {
        self.context
            .change_topology(TopologyCommand::Settings(command))
            .await
    }

    async fn supports_settings(&self) -> bool {
        *self
            .settings_supported
            .get_or_init(|| queue_settings::settings_supported(self.context))
            .await
    }

    fn vhost_of(&self, row: &Row) -> Result<String, ApiError> {
        match self.vhost {
            Some(vhost) => Ok(vhost.to_owned()),
            None => text(row, "vhost"),
        }
    }

    /// Acts as the broker itself, without permission checks, because the exporting broker already authorised these definitions.
    fn direct(&self, row: &Row) -> Result<DirectClient, ApiError> {
        Ok(DirectClient::operator(
            self.context.node(),
            &self.vhost_of(row)?,
        ))
    }

    async fn user(&self, name: &str, row: &Row) -> Result<(), ApiError> {
        let mut row = JsonBody(row.0.clone());
        // A user without a password is exported with an empty password or an empty hash.
        for key in ["password", "password_hash"] {
            if row.text(key)?.is_some_and(|text| text.is_empty()) {
                row.0.remove(key);
            }
        }
        if self.md5_by_default && !row.0.contains_key("hashing_algorithm") {
            row.0.insert("hashing_algorithm".to_owned(), json!("md5"));
        }
        let rules = &self.context.api.options.passwords;
        self.apply_setting(users::command(rules, name, &row)?)
            .await?;
        for limit in users::limit_commands(name, &row)? {
            self.apply_setting(limit).await?;
        }
        Ok(())
    }

    async fn vhost(&self, name: &str, row: &Row) -> Result<(), ApiError> {
        let empty = Map::new();
        let metadata = row.get("metadata").and_then(Value::as_object);
        let metadata = JsonBody(metadata.unwrap_or(&empty).clone());
        let kind = row.text("default_queue_type")?;
        let kind = vhosts::validate_queue_type(kind.or(metadata.text("default_queue_type")?))?;
        let description = row.text("description")?;
        let command = SettingsCommand::PutVhost {
            name: name.to_owned(),
            description: description.or(metadata.text("description")?),
            tags: row.string_list("tags")?.or(metadata.string_list("tags")?),
            default_queue_type: kind,
            tracing: None,
            protected: None,
        };
        vhosts::check_vhost_limit(self.context, name)?;
        let existed = self.context.has_vhost(name);
        self.apply_setting(command).await?;
        if !existed {
            let defaults = &self.context.api.options.vhost_defaults;
            defaults.apply(self.context.node(), name).await?;
        }
        if let Some(account) = queue_settings::account_command(name, &metadata)?
            && self.supports_settings().await
        {
            self.context.change_topology(account).await?;
        }
        if let Some(limits) = row.get("limits") {
            self.limits(name, limits).await?;
        }
        Ok(())
    }

    /// Imports a virtual host's limits, which are either an object or a list of pairs, as `rabbitmqctl export_definitions` writes them.
    async fn limits(&self, vhost: &str, limits: &Value) -> Result<(), ApiError> {
        let object = match limits {
            Value::Array(list) => list
                .iter()
                .filter_map(|row| match row {
                    Value::Array(pair) => Some((pair.first()?.as_str()?, pair.get(1)?)),
                    row => Some((row["name"].as_str()?, &row["value"])),
                })
                .map(|(name, value)| (name.to_owned(), value.clone()))
                .collect(),
            other => other.clone(),
        };
        for command in policies::parameter_commands("vhost-limits", vhost, "limits", &object)? {
            self.apply_setting(command).await?;
        }
        Ok(())
    }

    async fn permissions(&self, key: &str, user: &str, row: &Row) -> Result<(), ApiError> {
        let vhost = text(row, "vhost")?;
        let command = match key {
            "permissions" => permissions::command(self.context, user, &vhost, row)?,
            _ => {
                let command = permissions::topic_command(self.context, user, &vhost, row)?;
                TopologyCommand::Settings(command)
            }
        };
        self.context.change_topology(command).await
    }

    async fn parameter(&self, name: &str, row: &Row) -> Result<(), ApiError> {
        let component = text(row, "component")?;
        let vhost = self.vhost_of(row)?;
        let known = policies::COMPONENTS.contains(&component.as_str());
        if !known && component != "operator_policy" {
            tracing::warn!(
                component,
                name,
                "skipping a parameter of an unsupported component"
            );
            return Ok(());
        }
        let value = row.get("value").cloned().unwrap_or(Value::Null);
        if component == "operator_policy" {
            let value = JsonBody(value.as_object().cloned().unwrap_or_default());
            return self
                .policy_in(PolicyScope::Operator, &vhost, name, &value)
                .await;
        }
        policies::put_parameter(self.context, &component, &vhost, name, &value).await
    }

    async fn policy(&self, scope: PolicyScope, name: &str, row: &Row) -> Result<(), ApiError> {
        let vhost = self.vhost_of(row)?;
        self.policy_in(scope, &vhost, name, row).await
    }

    async fn policy_in(
        &self,
        scope: PolicyScope,
        vhost: &str,
        name: &str,
        row: &Row,
    ) -> Result<(), ApiError> {
        let mut row = JsonBody(row.0.clone());
        if let Some(definition) = row.0.get_mut("definition").and_then(Value::as_object_mut) {
            let before = definition.len();
            definition.retain(|key, _| !key.starts_with("ha-"));
            if definition.len() < before {
                tracing::warn!(
                    policy = name,
                    "ignoring mirroring keys: every durable queue is already replicated"
                );
            }
            if definition.is_empty() && before > 0 {
                return Ok(());
            }
        }
        let policy = policies::parse_policy(vhost, name, &row)?;
        policies::put_policy(self.context, scope, policy).await
    }

    /// Imports a queue. An existing queue is left unchanged, even if its definition differs.
    async fn queue(&self, name: String, row: &Row) -> Result<(), ApiError> {
        if name.starts_with("amq.") {
            tracing::warn!(
                name,
                "skipping a queue whose name has the reserved prefix 'amq.'"
            );
            return Ok(());
        }
        if self.exists(row, |topology, vhost| {
            topology.queue(vhost, &name).is_some()
        })? {
            return Ok(());
        }
        let mut arguments = row.0.get("arguments").cloned().unwrap_or_else(|| json!({}));
        if let (Some(arguments), Some(kind)) = (arguments.as_object_mut(), row.text("type")?) {
            arguments
                .entry("x-queue-type")
                .or_insert_with(|| json!(kind));
        }
        let mut wrapper = Map::new();
        wrapper.insert("arguments".to_owned(), arguments);
        let arguments = JsonBody(wrapper).table("arguments")?;
        let (durable, auto_delete) = (row.flag("durable")?, row.flag("auto_delete")?);
        let direct = self.direct(row)?;
        let import = direct.import_queue(name.clone(), durable, auto_delete, arguments);
        import.await?;
        if queue_settings::has_settings(row) && self.supports_settings().await {
            queue_settings::import(&direct, &name, row).await?;
        }
        Ok(())
    }

    async fn exchange(&self, name: String, row: &Row) -> Result<(), ApiError> {
        if name.is_empty() || name.starts_with("amq.") {
            return Ok(());
        }
        if self.exists(row, |topology, vhost| {
            topology.exchange(vhost, &name).is_some()
        })? {
            return Ok(());
        }
        let flags = [
            row.flag("durable")?,
            row.flag("auto_delete")?,
            row.flag("internal")?,
        ];
        let arguments = row.table("arguments")?;
        let kind = text(row, "type")?;
        let direct = self.direct(row)?;
        direct.import_exchange(name, kind, flags, arguments).await?;
        Ok(())
    }

    async fn binding(&self, source: String, row: &Row) -> Result<(), ApiError> {
        if source.is_empty() {
            return Ok(());
        }
        let name = text(row, "destination")?;
        let destination = match text(row, "destination_type")?.as_str() {
            "exchange" => Destination::Exchange(name),
            _ => Destination::Queue(name),
        };
        let routing_key = row.text("routing_key")?.unwrap_or_default();
        let arguments = row.table("arguments")?;
        let direct = self.direct(row)?;
        direct
            .import_binding(source, destination, routing_key, arguments)
            .await?;
        Ok(())
    }
}
