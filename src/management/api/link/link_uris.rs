//! The URIs in the definitions of shovels and federation upstreams: who sees their passwords, and who may use them.

use serde_json::Value;

use crate::api::topology::policies::invalid;
use crate::api::web::json as values;
use crate::api::{ApiError, Context};
use leveret_base::text::mask_uri;
use leveret_endpoint::BrokerUri;
use leveret_federation::{UPSTREAMS, Upstream};
use leveret_shovel::{COMPONENT, ShovelDefinition};

/// Returns the URIs in the definition of a shovel or an upstream.
pub fn uris_of(link: &mut Value) -> impl Iterator<Item = &mut String> {
    let fields = link.as_object_mut().into_iter().flatten();
    let uris = fields.filter(|(key, _)| ["uri", "src-uri", "dest-uri"].contains(&key.as_str()));
    let uris = uris.flat_map(|(_, uris)| match uris {
        Value::Array(uris) => uris.as_mut_slice(),
        uri => std::slice::from_mut(uri),
    });
    uris.filter_map(|uri| {
        if let Value::String(uri) = uri {
            Some(uri)
        } else {
            None
        }
    })
}

/// Masks the passwords of other users in a shovel or an upstream, unless the caller is an administrator, who can export them anyway.
pub fn hide_passwords(context: &Context, link: &mut Value) {
    let own = format!("{}:", context.caller.name);
    // A URI with a host may name another broker, where the same name is another user.
    let is_own = |uri: &str| {
        let authority = uri.split(['/', '?']).nth(2).unwrap_or_default();
        authority.starts_with(&own) && authority.ends_with('@')
    };
    let others = uris_of(link).filter(|uri| !context.caller.is_administrator() && !is_own(uri));
    others.for_each(|uri| *uri = mask_uri(uri));
}

/// Restores the passwords of an upstream that a client has read from a list and writes back.
pub fn unmask_uris(context: &Context, vhost: &str, name: &str, upstream: &mut Value) {
    let stored = context.read_topology(|topology| {
        topology
            .parameter_table()
            .parameter(UPSTREAMS, vhost, name)
            .map(values::from_amqp)
    });
    let mut stored = stored.unwrap_or_default();
    let address = |uri: &str| uri.split('?').next().unwrap_or_default().to_owned();
    for uri in uris_of(upstream) {
        if let Some(original) =
            uris_of(&mut stored).find(|original| address(&mask_uri(original)) == address(uri))
        {
            let password = original
                .split(['?', '&'])
                .find(|pair| pair.starts_with("password="))
                .unwrap_or("password=****");
            *uri = uri
                .replacen(&address(uri), &address(original), 1)
                .replace("password=****", password);
        }
    }
}

/// Checks that the caller has access to the local virtual hosts that a shovel or an upstream uses without a user of its own, and that
/// it gets the TLS that its URIs ask for.
pub fn check_local_access(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
    value: &Value,
) -> Result<(), ApiError> {
    let uris = match component {
        COMPONENT => {
            let shovel = ShovelDefinition::parse(name, &values::to_amqp(value)?)
                .map_err(|reason| invalid(&reason))?;
            [shovel.source_uris, shovel.destination_uris].concat()
        }
        // `parameter_commands` refuses an invalid upstream, and gives the reason.
        UPSTREAMS => Upstream::parse(vhost, name, &values::to_amqp(value)?)
            .map(|upstream| upstream.uris)
            .unwrap_or_default(),
        _ => Vec::new(),
    };
    let restrictions = [
        "verify",
        "cacertfile",
        "certfile",
        "versions",
        "ciphers",
        "crl_check",
    ];
    if let Some(key) = uris
        .iter()
        .flat_map(|uri| &uri.ignored)
        .find(|key| restrictions.contains(&key.as_str()))
    {
        return Err(invalid(&format!(
            "the URI parameter `{key}` would protect nothing: it is unsupported, or it needs an amqps URI"
        )));
    }
    for vhost in uris.iter().filter_map(BrokerUri::trusted_vhost) {
        if !context.has_vhost_access(vhost) {
            let user = &context.caller.name;
            let text = format!("user \"{user}\" may not connect to vhost \"{vhost}\"");
            return Err(invalid(&text));
        }
    }
    Ok(())
}
