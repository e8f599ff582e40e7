//! A vhost's part of a [snapshot](crate::snapshot). Its bindings are stored separately, after the queues.

use std::sync::Arc;

use bytes::BufMut;

use crate::graph::ExchangeState;
use crate::queue::traces::traced;
use crate::route::Target;
use crate::table::Table;
use crate::vhost::Vhost;
use crate::{Exchange, ExchangeKind, Policy, PolicyScope, QueueTable, VhostSettings};
use leveret_base::QueueId;
use leveret_base::coding::{CodecError, Fixed, Format, Maybe, Reader, Stored, Writer, put_all};
use leveret_base::fields;

impl Vhost {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_blob(self.name.as_bytes());
        self.settings.put(out);
        put_policies(out, self);
        out.put_varint(self.exchanges.len() as u64);
        for state in self.exchanges.iter() {
            put_exchange(out, state.record());
        }
    }

    pub fn decode(reader: &mut Reader<'_>, has_settings: bool) -> Result<Self, CodecError> {
        let mut vhost = Self::bare(&reader.text()?);
        if has_settings {
            vhost.settings = Stored::get(reader)?;
            get_policies(reader, &mut vhost)?;
        } else {
            vhost.settings.default_queue_type = reader.text()?;
        }
        for _ in 0..reader.varint()? {
            let exchange = get_exchange(reader, vhost.name.clone())?;
            vhost.exchanges.insert(exchange);
        }
        Ok(vhost)
    }

    pub fn encode_bindings(&self, out: &mut Vec<u8>) {
        self.exchanges
            .iter()
            .for_each(|state| put_bindings(out, state));
    }

    pub fn decode_bindings(
        &mut self,
        reader: &mut Reader<'_>,
        queues: &QueueTable,
    ) -> Result<(), CodecError> {
        for source in self.exchanges.names_where(|_| true) {
            for _ in 0..reader.varint()? {
                let target = match reader.u8()? {
                    0 => {
                        let id = QueueId(reader.varint()?);
                        let queue = queues.get(id).filter(|queue| queue.vhost == self.name);
                        queue.map(|queue| Target::Queue(queue.id))
                    }
                    1 => {
                        let state = self.exchanges.get(&reader.text()?);
                        state.map(|state| Target::Exchange(state.record().name.clone()))
                    }
                    other => return Err(CodecError::UnknownTag(other)),
                };
                let target = target.ok_or(CodecError::Inconsistent)?;
                let key = reader.text()?;
                let arguments = Table::get(reader)?;
                self.exchanges.bind(&source, target, key, arguments);
            }
        }
        Ok(())
    }
}

fn put_policies(out: &mut Vec<u8>, vhost: &Vhost) {
    for scope in [PolicyScope::User, PolicyScope::Operator] {
        put_all(out, vhost.policies.in_scope(scope).values());
    }
}

fn get_policies(reader: &mut Reader<'_>, vhost: &mut Vhost) -> Result<(), CodecError> {
    for scope in [PolicyScope::User, PolicyScope::Operator] {
        for policy in <Vec<Policy> as Stored>::get(reader)? {
            let policies = vhost.policies.in_scope_mut(scope);
            policies.insert(policy.name.clone(), Arc::new(policy));
        }
    }
    Ok(())
}

fn put_bindings(out: &mut Vec<u8>, state: &ExchangeState) {
    out.put_varint(state.bindings().len() as u64);
    for (target, key, arguments) in state.bindings() {
        match target {
            Target::Queue(id) => {
                out.put_u8(0);
                out.put_varint(id.0);
            }
            Target::Exchange(name) => {
                out.put_u8(1);
                out.put_blob(name.as_bytes());
            }
        }
        out.put_blob(key.as_bytes());
        out.extend_from_slice(arguments);
    }
}

fields!(VhostSettings {
    description,
    tags,
    default_queue_type,
    tracing,
    protected,
    max_connections as Maybe<Fixed>,
    max_queues as Maybe<Fixed>,
    created_version,
} + { account });

/// The fields that every exchange has in a snapshot.
struct CommonFields;

fields!(CommonFields for Exchange { name, kind, durable, auto_delete, internal, arguments as Table, alternate, node, incarnation }
    + { vhost, traced, effective, cache_id });

impl Stored for ExchangeKind {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_blob(self.name().as_bytes());
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::from_name(&from.text()?).ok_or(CodecError::Inconsistent)
    }
}

fn put_exchange(out: &mut Vec<u8>, exchange: &Exchange) {
    CommonFields::put(exchange, out);
    if exchange.deduplicates() {
        exchange.cache_id.put(out);
    }
}

fn get_exchange(reader: &mut Reader<'_>, vhost: Arc<str>) -> Result<Exchange, CodecError> {
    let mut exchange = Exchange {
        vhost,
        ..CommonFields::get(reader)?
    };
    if exchange.deduplicates() {
        exchange.cache_id = reader.varint()?;
    }
    exchange.traced = traced(&exchange.arguments, None);
    Ok(exchange)
}
