//! The Helm chart and the plain manifests: an API server validates them, and pods start from the objects that it stores.

use std::fs;

use compat_tests::workspace_dir;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::Value;

use super::api_server::{ApiServer, install_tools};
use super::kubelet::StatefulSet;
use super::{ALL, assert_one_cluster};

const STRICT: &str = "--validate=strict --warnings-as-errors";

#[test]
fn chart_and_manifests_are_valid_and_their_pods_form_a_cluster() {
    let Some(tools) = install_tools() else { return };
    let server = ApiServer::start(tools);
    for namespace in ["manifests", "defaults", "tls"] {
        server.run(&format!("kubectl create namespace {namespace}"));
        server.run(&format!(
            "kubectl label namespace {namespace} pod-security.kubernetes.io/warn=restricted"
        ));
    }
    chart_refuses_invalid_values(&server);
    let manifests = apply_manifests(&server);
    let defaults = install_chart(&server, "defaults", "--set auth.password=p,auth.cookie=c");
    let tls = install_chart_with_tls(&server);
    assert_eq!(service_ports(&manifests, "leveret"), [5672, 9324, 15672]);
    assert_eq!(service_ports(&defaults, "mq-leveret"), [5672, 9324, 15672]);
    assert_eq!(service_ports(&tls, "mq-leveret"), [5671, 9325, 15671]);
    drop(server);

    let (plain_ports, tls_ports) = (
        ["amqp", "sqs", "management"],
        ["amqps", "sqs-tls", "management-tls"],
    );
    for (objects, ports) in [
        (manifests, plain_ports),
        (defaults, plain_ports),
        (tls, tls_ports),
    ] {
        let Some(mut pods) = StatefulSet::new(objects) else {
            return;
        };
        pods.create(&ALL);
        pods.wait_until_ready(&ALL);
        assert_one_cluster(&pods, &ALL);
        for port in ports.into_iter().chain(["metrics"]) {
            assert!(
                pods.connect(0, port).is_some(),
                "nothing listens on the port {port}"
            );
        }
        pods.delete(2);
        pods.create(&[2]);
        pods.wait_until_ready(&ALL);
    }
}

fn chart_refuses_invalid_values(server: &ApiServer) {
    let cases = [
        ("auth.password=p", "set auth.cookie"),
        (
            "auth.existingSecret=s,tls.betweenNodes=true",
            "need tls.secretName",
        ),
        ("auth.existingSecret=s,replica=5", "replica"),
    ];
    for (values, expected) in cases {
        let (succeeded, output) = server.try_run(&format!("helm template mq CHART --set {values}"));
        assert!(
            !succeeded && output.contains(expected),
            "{values}: {output}"
        );
    }
}

fn apply_manifests(server: &ApiServer) -> Vec<Value> {
    let read = |name: &str| {
        fs::read_to_string(workspace_dir().join("docker/kubernetes").join(name)).unwrap()
    };
    for name in [
        "kustomization",
        "configmap",
        "services",
        "statefulset",
        "poddisruptionbudget",
    ] {
        server.write(
            &format!("manifests/{name}.yaml"),
            &read(&format!("{name}.yaml")),
        );
    }
    server.write(
        "manifests/secret.yaml",
        &read("secret.example.yaml").replace("\"\"", "filled-in"),
    );
    server.run(&format!("kubectl apply -n manifests -k manifests {STRICT}"));

    server.write(
        "misspelt.yaml",
        &read("statefulset.yaml").replace("readinessProbe", "readynessProbe"),
    );
    let (succeeded, output) = server.try_run(&format!(
        "kubectl create -n defaults -f misspelt.yaml --dry-run=server {STRICT}"
    ));
    assert!(!succeeded && output.contains("readynessProbe"), "{output}");
    server.objects("manifests")
}

fn install_chart(server: &ApiServer, namespace: &str, options: &str) -> Vec<Value> {
    let release = format!("mq CHART -n {namespace} {options}");
    server.write(
        "rendered.yaml",
        &server.run(&format!("helm template {release}")),
    );
    server.run(&format!(
        "kubectl create -f rendered.yaml --dry-run=server {STRICT}"
    ));
    server.run(&format!("helm install {release}"));
    server.objects(namespace)
}

/// Installs the chart with only TLS listeners, existing Secrets, and every optional value.
fn install_chart_with_tls(server: &ApiServer) -> Vec<Value> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority
        .distinguished_name
        .push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["*.mq-leveret-nodes.tls".to_owned()]).unwrap();
    server.write("tls/ca.crt", &authority.pem());
    server.write(
        "tls/tls.crt",
        &certificate.signed_by(&key, &authority).unwrap().pem(),
    );
    server.write("tls/tls.key", &key.serialize_pem());
    server.run("kubectl create -n tls secret generic certificate --from-file=tls");
    server.run("kubectl create -n tls secret generic login --from-literal=username=u --from-literal=password=p --from-literal=cookie=c");
    let values = "
auth: { existingSecret: login }
tls: { secretName: certificate, plainListeners: false, betweenNodes: true }
image: { pullSecrets: [registry] }
service: { type: LoadBalancer, annotations: { team: a } }
persistence: { storageClass: fast }
spread: { zones: DoNotSchedule }
config: |
  heartbeat = 30
  disk_free_limit.absolute = 1MB
env: [{ name: RABBITMQ_DEFAULT_VHOST, value: apps }]
podAnnotations: { team: a }
nodeSelector: { disk: ssd }
tolerations: [{ key: brokers, operator: Exists }]
";
    server.write("values.yaml", values);
    install_chart(server, "tls", "--values values.yaml")
}

fn service_ports(objects: &[Value], name: &str) -> Vec<u64> {
    let service = objects
        .iter()
        .find(|object| object["kind"] == "Service" && object["metadata"]["name"] == name);
    let ports = service.unwrap()["spec"]["ports"].as_array().unwrap();
    let mut ports: Vec<u64> = ports
        .iter()
        .map(|port| port["port"].as_u64().unwrap())
        .collect();
    ports.sort_unstable();
    ports
}
