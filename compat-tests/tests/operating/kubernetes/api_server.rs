//! A real Kubernetes API server on loopback, with `kubectl` and `helm` for it. It has no controllers, so it creates no pods.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use compat_tests::suite::{self, install_dir, install_once, require_tool};
use compat_tests::{Certificates, eventually, free_port, workspace_dir};
use serde_json::{Value, json};

const SUITE: &str = "tests/operating/kubernetes";
const TOKEN: &str = "test-token";
const START_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Installs the programs from conda-forge, and returns their directory.
pub fn install_tools() -> Option<PathBuf> {
    if !require_tool("kubernetes", &["micromamba", "--version"]) {
        return None;
    }
    let prefix = install_dir(SUITE).join("tools");
    let mut install = Command::new("micromamba");
    install.args(
        "create --quiet --yes --override-channels --channel conda-forge --file tools.txt --prefix"
            .split(' '),
    );
    install.arg(&prefix);
    install_once(
        SUITE,
        &["tools.txt"],
        &prefix.join("bin/kube-apiserver"),
        &mut [install],
    );
    Some(prefix.join("bin"))
}

pub struct ApiServer {
    tools: PathBuf,
    processes: Vec<(&'static str, Child)>,
    /// Its directory also holds all other files.
    pub certificates: Certificates,
}

impl ApiServer {
    pub fn start(tools: PathBuf) -> Self {
        let mut server = Self {
            tools,
            processes: Vec::new(),
            certificates: Certificates::new(),
        };
        let (etcd, etcd_peers, port) = (free_port(), free_port(), free_port());
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "ca.pem"}}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        server.write("kubeconfig", &config.to_string());
        server.write("tokens.csv", &format!("{TOKEN},admin,1,system:masters\n"));
        server.spawn(
            "etcd",
            &format!(
                "--data-dir=etcd-data --listen-client-urls=http://127.0.0.1:{etcd} --advertise-client-urls=http://127.0.0.1:{etcd} \
                 --listen-peer-urls=http://127.0.0.1:{etcd_peers}"
            ),
        );
        server.spawn(
            "kube-apiserver",
            &format!(
                "--etcd-servers=http://127.0.0.1:{etcd} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
                 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 --token-auth-file=tokens.csv \
                 --tls-cert-file=server.pem --tls-private-key-file=server.key --service-account-issuer=test \
                 --service-account-key-file=server.pem --service-account-signing-key-file=server.key"
            ),
        );
        eventually(START_TIMEOUT, || {
            for (name, process) in &mut server.processes {
                assert_eq!(process.try_wait().unwrap(), None, "{name} has exited");
            }
            std::thread::sleep(POLL_INTERVAL);
            server.try_run("kubectl get --raw /readyz").0.then_some(())
        });
        server
    }

    /// Writes a file into the working directory of the commands.
    pub fn write(&self, name: &str, content: &str) {
        let path = self.certificates.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// The environment is empty, so that no command can reach a cluster of the user who runs the tests.
    fn command(&self, program: &str, arguments: &str) -> Command {
        let chart = workspace_dir().join("docker/helm/leveret");
        let mut command = Command::new(self.tools.join(program));
        for word in arguments.split_whitespace() {
            match word {
                "CHART" => command.arg(&chart),
                _ => command.arg(word),
            };
        }
        command
            .current_dir(self.certificates.dir())
            .env_clear()
            .stdin(Stdio::null());
        command
            .env("HOME", self.certificates.dir())
            .env("KUBECONFIG", self.certificates.path("kubeconfig"));
        command
    }

    fn spawn(&mut self, program: &'static str, arguments: &str) {
        let log = File::create(self.certificates.path(&format!("{program}.log"))).unwrap();
        let process = self
            .command(program, arguments)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        self.processes.push((program, process.unwrap()));
    }

    /// Runs `kubectl` or `helm`. The word `CHART` stands for the chart's path. Returns whether the command succeeded, and its output.
    pub fn try_run(&self, line: &str) -> (bool, String) {
        let (program, arguments) = line.split_once(' ').unwrap();
        suite::run(self.certificates.dir(), self.command(program, arguments))
    }

    pub fn run(&self, line: &str) -> String {
        let (succeeded, output) = self.try_run(line);
        assert!(succeeded, "`{line}` failed: {output}");
        output
    }

    /// Returns the objects of a namespace that its pods depend on.
    pub fn objects(&self, namespace: &str) -> Vec<Value> {
        let output = self
            .command(
                "kubectl",
                &format!("get statefulsets,configmaps,secrets,services -o json -n {namespace}"),
            )
            .output();
        let list: Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
        list["items"].as_array().unwrap().clone()
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        for (name, process) in &mut self.processes {
            drop(process.kill());
            drop(process.wait());
            if std::thread::panicking() {
                let log = fs::read_to_string(self.certificates.path(&format!("{name}.log")))
                    .unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                println!(
                    "The end of the log of {name}:\n{}",
                    lines[lines.len().saturating_sub(10)..].join("\n")
                );
            }
        }
    }
}
