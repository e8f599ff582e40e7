//! Tests a login for an operator: each backend's verdict, and the resulting permissions. The cache is neither read nor filled.

use leveret_api_types::login_test::{
    LoginTest, LoginTestReport, TestedBackend, TestedPermission, TestedUser,
};
use leveret_core::{Broker, ClaimedIdentity, LoginTransport};
use leveret_topology::{Permission, Principal, Resource, Topology};

use crate::backend::{BackendRefusal, LoginStep};
use crate::chain::{Authentication, LoginVerdict};

/// The number of vhosts that are tested if the operator names none.
const VHOSTS_MAX: usize = 100;

impl Authentication {
    /// Logs in as a client on localhost would, without counting the attempt.
    pub async fn test_login(&self, broker: &Broker, test: &LoginTest) -> LoginTestReport {
        let claim = ClaimedIdentity {
            transport: if test.management {
                LoginTransport::Request
            } else {
                LoginTransport::Connection
            },
            ..ClaimedIdentity::local(test.user.clone(), test.password.clone())
        };
        let mut verdicts = Vec::new();
        let principal = self.log_in(broker, &claim, false, &mut verdicts).await;
        let mut report = LoginTestReport {
            backends: verdicts.into_iter().map(tested_backend).collect(),
            user: None,
        };
        if let Some(user) = principal {
            let checks = || {
                std::future::ready(
                    broker
                        .topology()
                        .read(|topology| tested_permissions(topology, &user, test)),
                )
            };
            report.user = Some(TestedUser {
                name: user.name().to_owned(),
                tags: user.tags().to_vec(),
                expires_at_ms: user.expires_at().map(|at| at.0),
                grants: broker
                    .topology()
                    .read(|topology| topology.access(&user).describe()),
                checks: user.with_decisions(checks, |_| true).await,
            });
        }
        report
    }
}

fn tested_backend(verdict: LoginVerdict) -> TestedBackend {
    let (result, reason) = match verdict.refusal {
        None => ("accepted", None),
        Some(BackendRefusal::Denied(reason) | BackendRefusal::Expired(reason)) => {
            ("refused", Some(reason))
        }
        Some(BackendRefusal::Failed(reason)) => ("failed", Some(reason)),
    };
    let step = verdict.step.map(|step| {
        if step == LoginStep::Authenticate {
            "authn"
        } else {
            "authz"
        }
    });
    TestedBackend {
        backend: verdict.backend.name().to_owned(),
        step: step.map(str::to_owned),
        result: result.to_owned(),
        reason,
    }
}

fn tested_permissions(
    topology: &Topology,
    user: &Principal,
    test: &LoginTest,
) -> Vec<TestedPermission> {
    let vhosts: Vec<String> = match &test.vhost {
        Some(vhost) => vec![vhost.clone()],
        None => topology
            .vhost_table()
            .names()
            .take(VHOSTS_MAX)
            .map(ToString::to_string)
            .collect(),
    };
    let access = topology.access(user);
    let mut checks = Vec::new();
    for vhost in vhosts {
        let mut add = |object: String, permission: &str, allowed| {
            checks.push(TestedPermission {
                vhost: vhost.clone(),
                object,
                permission: permission.to_owned(),
                allowed,
            });
        };
        let has_access = access.allows_vhost(&vhost);
        add("vhost".to_owned(), "access", has_access);
        let queue = test
            .queue
            .as_deref()
            .map(|name| (format!("queue '{name}'"), Resource::Queue(name)));
        let exchange = test
            .exchange
            .as_deref()
            .map(|name| (format!("exchange '{name}'"), Resource::Exchange(name)));
        for (object, resource) in queue.into_iter().chain(exchange).filter(|_| has_access) {
            for permission in [Permission::Configure, Permission::Write, Permission::Read] {
                let allowed = access
                    .check_permission(&vhost, resource, permission)
                    .is_ok();
                add(object.clone(), permission.name(), allowed);
            }
        }
        if let (Some(exchange), Some(key), true) = (&test.exchange, &test.routing_key, has_access) {
            for permission in [Permission::Write, Permission::Read] {
                let allowed = access
                    .check_topic(&vhost, exchange, permission, [key.as_bytes()])
                    .is_ok();
                add(
                    format!("topic '{key}' in exchange '{exchange}'"),
                    permission.name(),
                    allowed,
                );
            }
        }
    }
    checks
}
