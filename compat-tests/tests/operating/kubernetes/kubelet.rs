//! Runs the pods of a StatefulSet as processes, in place of a kubelet and a container runtime.
//!
//! Each container has its own root directory, mounts and user, as its specification says. Each pod has a network namespace, and gets
//! another address when it is replaced. A shared hosts file stands in for the headless service.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use compat_tests::cluster::Net;
use compat_tests::suite::{self, skip};
use compat_tests::{TempDir, eventually, skip_on_external_broker};
use serde_json::Value;

use super::image::{Image, Mount};

pub const TIMEOUT: Duration = Duration::from_secs(120);
const PODS_MAX: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Mounts each pair of arguments before `--` below the root directory `$0`, and runs the other arguments there.
const ENTER_CONTAINER: &str = r#"
set -e
while [ "$1" != -- ]; do
    if [ -d "$1" ]; then mkdir -p "$0$2"; elif [ ! -e "$0$2" ]; then mkdir -p "$0${2%/*}"; : > "$0$2"; fi
    mount --no-mtab --rbind "$1" "$0$2"
    shift 2
done
shift
exec chroot "$0" "$@"
"#;

/// A StatefulSet and its running pods.
pub struct StatefulSet {
    /// The StatefulSet, and the ConfigMaps and Secrets that it uses. A change applies to the pods that start afterwards.
    pub objects: Vec<Value>,
    pods: BTreeMap<usize, Pod>,
    /// The number of times that each pod was created.
    generations: [usize; PODS_MAX],
    image: Image,
    net: Net,
    dir: TempDir,
}

struct Pod {
    /// The index of its network namespace.
    slot: usize,
    container: Container,
    process: Child,
}

/// A container's specification, and the command line that runs a program in it.
struct Container {
    spec: Value,
    prefix: Vec<String>,
}

impl Container {
    fn command(&self, words: &[impl AsRef<str>]) -> Command {
        let mut command = Command::new(&self.prefix[0]);
        command
            .args(&self.prefix[1..])
            .args(words.iter().map(AsRef::as_ref))
            .stdin(Stdio::null());
        command
    }
}

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn words(value: &Value) -> Vec<&str> {
    items(value).iter().map(text).collect()
}

fn decode_base64(encoded: &str) -> String {
    const ALPHABET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits: Vec<usize> = encoded
        .chars()
        .filter_map(|digit| ALPHABET.find(digit))
        .collect();
    let bytes = digits.chunks(4).flat_map(|group| {
        let bits = group
            .iter()
            .fold(0, |bits, digit| bits << 6 | *digit as u32)
            << (6 * (4 - group.len()));
        bits.to_be_bytes()[1..group.len()].to_vec()
    });
    String::from_utf8(bytes.collect()).unwrap()
}

/// A node that is starting accepts the connection, but does not respond yet.
fn http_probe(mut stream: TcpStream, path: &str) -> io::Result<bool> {
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nHost: pod\r\nConnection: close\r\n\r\n").as_bytes(),
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.starts_with("HTTP/1.1 200"))
}

fn create_writable(directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    fs::set_permissions(directory, fs::Permissions::from_mode(0o777)).unwrap();
}

impl StatefulSet {
    /// Returns `None`, and skips the test, if this host does not allow namespaces or mounts.
    pub fn new(objects: Vec<Value>) -> Option<Self> {
        if skip_on_external_broker("starting pods") {
            return None;
        }
        let net = Net::namespaces(2 * PODS_MAX)?;
        let dir = tempfile::tempdir().unwrap();
        let mut probe = Command::new("unshare");
        probe.args(["--mount", "chroot", "/", "setpriv", "--reuid=999", "true"]);
        if !probe.output().is_ok_and(|output| output.status.success()) {
            skip(
                "mounts",
                "cannot create a mount namespace, change the root directory or switch users",
            );
            return None;
        }
        Some(Self {
            objects,
            pods: BTreeMap::new(),
            generations: [0; PODS_MAX],
            image: Image::read(),
            net,
            dir,
        })
    }

    fn stateful_set(&self) -> &Value {
        self.objects
            .iter()
            .find(|object| object["kind"] == "StatefulSet")
            .unwrap()
    }

    fn pod_spec(&self) -> &Value {
        &self.stateful_set()["spec"]["template"]["spec"]
    }

    /// The value of a field of the pod that `fieldRef` can select.
    fn field(&self, ordinal: usize, path: &str) -> String {
        let metadata = &self.stateful_set()["metadata"];
        match path {
            "metadata.name" => format!("{}-{ordinal}", text(&metadata["name"])),
            "metadata.namespace" => text(&metadata["namespace"]).to_owned(),
            _ if path.starts_with("metadata.labels[") => String::new(),
            _ => panic!("unsupported field {path}"),
        }
    }

    /// The keys and values of a ConfigMap or Secret.
    fn data(&self, kind: &str, name: &Value) -> BTreeMap<String, String> {
        let object = self
            .objects
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == *name);
        let object = object.unwrap_or_else(|| panic!("there is no {kind} {name}"));
        let mut data = BTreeMap::new();
        for (field, encoded) in [("data", kind == "Secret"), ("stringData", false)] {
            for (key, value) in object[field].as_object().into_iter().flatten() {
                let value = if encoded {
                    decode_base64(text(value))
                } else {
                    text(value).to_owned()
                };
                data.insert(key.clone(), value);
            }
        }
        data
    }

    /// The files of a volume, or of one source of a projected volume. They have the names of their keys.
    fn files(&self, ordinal: usize, source: &Value) -> BTreeMap<String, String> {
        let mut files = BTreeMap::new();
        for (field, kind) in [("configMap", "ConfigMap"), ("secret", "Secret")] {
            if let Some(reference) = source.get(field) {
                files.extend(self.data(
                    kind,
                    reference.get("secretName").unwrap_or(&reference["name"]),
                ));
            }
        }
        for item in items(&source["downwardAPI"]["items"]) {
            files.insert(
                text(&item["path"]).to_owned(),
                self.field(ordinal, text(&item["fieldRef"]["fieldPath"])),
            );
        }
        for part in items(&source["projected"]["sources"]) {
            files.extend(self.files(ordinal, part));
        }
        files
    }

    /// The directory with everything that is deleted with the pod.
    fn pod_dir(&self, ordinal: usize) -> PathBuf {
        self.dir.path().join(format!("pod-{ordinal}"))
    }

    /// The directory of the pod's persistent volume.
    pub fn claim(&self, ordinal: usize) -> PathBuf {
        self.dir.path().join(format!("claim-{ordinal}"))
    }

    /// Creates the pod's volumes, and returns their directories by name.
    fn create_volumes(&self, ordinal: usize) -> BTreeMap<&str, PathBuf> {
        let claim = &self.stateful_set()["spec"]["volumeClaimTemplates"][0]["metadata"]["name"];
        create_writable(&self.claim(ordinal));
        let mut volumes = BTreeMap::from([(text(claim), self.claim(ordinal))]);
        for volume in items(&self.pod_spec()["volumes"]) {
            let directory = self
                .pod_dir(ordinal)
                .join("volumes")
                .join(text(&volume["name"]));
            create_writable(&directory);
            for (name, content) in self.files(ordinal, volume) {
                fs::write(directory.join(name), content).unwrap();
            }
            volumes.insert(text(&volume["name"]), directory);
        }
        volumes
    }

    fn environment(&self, ordinal: usize, container: &Value) -> BTreeMap<String, String> {
        let mut environment = self.image.environment();
        environment.insert("HOSTNAME".to_owned(), self.field(ordinal, "metadata.name"));
        for variable in items(&container["env"]) {
            let source = &variable["valueFrom"];
            let value = if let Some(field) = source.get("fieldRef") {
                self.field(ordinal, text(&field["fieldPath"]))
            } else if let Some(secret) = source.get("secretKeyRef") {
                self.data("Secret", &secret["name"])[text(&secret["key"])].clone()
            } else {
                let expand = |value: String, (name, known): (&String, &String)| {
                    value.replace(&format!("$({name})"), known)
                };
                environment
                    .iter()
                    .fold(text(&variable["value"]).to_owned(), expand)
            };
            environment.insert(text(&variable["name"]).to_owned(), value);
        }
        environment
    }

    /// The root directory belongs to root, so the container's user can write only to its volumes.
    fn create_container(
        &self,
        ordinal: usize,
        slot: usize,
        spec: &Value,
        volumes: &BTreeMap<&str, PathBuf>,
    ) -> Container {
        let root = self.pod_dir(ordinal).join(text(&spec["name"]));
        let mut mounts: Vec<Mount> = self.image.unpack(&root);
        mounts.push((self.dir.path().join("hosts"), "/etc/hosts".to_owned()));
        for mount in items(&spec["volumeMounts"]) {
            let mut source = volumes[text(&mount["name"])].clone();
            source.extend(mount["subPath"].as_str());
            mounts.push((source, text(&mount["mountPath"]).to_owned()));
        }
        let security = &self.pod_spec()["securityContext"];
        let mut prefix = self.net.command(slot);
        prefix.extend(
            [
                "unshare",
                "--mount",
                "--propagation=slave",
                "sh",
                "-c",
                ENTER_CONTAINER,
            ]
            .map(str::to_owned),
        );
        prefix.push(root.display().to_string());
        prefix.extend(
            mounts
                .into_iter()
                .flat_map(|(source, target)| [source.display().to_string(), target]),
        );
        let (user, group, directory) = (
            &security["runAsUser"],
            &security["fsGroup"],
            self.image.working_directory(),
        );
        let switch_user = format!(
            "-- setpriv --reuid={user} --regid=999 --groups={group} --pdeathsig=KILL env -i -C {directory}"
        );
        prefix.extend(switch_user.split(' ').map(str::to_owned));
        prefix.extend(
            self.environment(ordinal, spec)
                .iter()
                .map(|(name, value)| format!("{name}={value}")),
        );
        let spec = spec.clone();
        Container { spec, prefix }
    }

    /// Creates the pods, runs their init containers, and starts their main containers.
    pub fn create(&mut self, ordinals: &[usize]) {
        self.create_without_dns(ordinals);
        self.update_dns();
    }

    /// Like [`Self::create`], but the names of the new pods do not resolve before [`Self::update_dns`].
    pub fn create_without_dns(&mut self, ordinals: &[usize]) {
        self.update_dns();
        for &ordinal in ordinals {
            let slot = ordinal + PODS_MAX * (self.generations[ordinal] % 2);
            self.generations[ordinal] += 1;
            let volumes = self.create_volumes(ordinal);
            for spec in items(&self.pod_spec()["initContainers"]) {
                let container = self.create_container(ordinal, slot, spec, &volumes);
                let (succeeded, output) =
                    suite::run(self.dir.path(), container.command(&words(&spec["command"])));
                assert!(succeeded, "the init container failed: {output}");
            }
            let container =
                self.create_container(ordinal, slot, &self.pod_spec()["containers"][0], &volumes);
            let log = File::create(self.pod_dir(ordinal).join("log")).unwrap();
            let mut command = container.command(&self.image.default_command());
            let process = command
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .unwrap();
            self.pods.insert(
                ordinal,
                Pod {
                    slot,
                    container,
                    process,
                },
            );
        }
    }

    /// Makes the names of the existing pods resolve, and no others.
    pub fn update_dns(&self) {
        let service = text(&self.stateful_set()["spec"]["serviceName"]);
        let line = |ordinal: &usize| {
            let name = format!("{}.{service}", self.field(*ordinal, "metadata.name"));
            format!(
                "{} {name} {name}.{}\n",
                self.address(*ordinal),
                self.field(*ordinal, "metadata.namespace")
            )
        };
        let hosts: String = self.pods.keys().map(line).collect();
        // Running pods read this file, so it is padded and overwritten instead of being truncated.
        let mut options = File::options();
        let file = options
            .create(true)
            .write(true)
            .truncate(false)
            .open(self.dir.path().join("hosts"));
        file.unwrap()
            .write_all(format!("{hosts:\n<1024}").as_bytes())
            .unwrap();
    }

    /// The pod's IP address.
    pub fn address(&self, ordinal: usize) -> String {
        self.net.host(self.pods[&ordinal].slot)
    }

    pub fn log(&self, ordinal: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.pod_dir(ordinal).join("log")).unwrap()).into_owned()
    }

    pub fn wait_for_log(&self, ordinal: usize, expected: &str) {
        eventually(TIMEOUT, || {
            self.log(ordinal).contains(expected).then_some(())
        });
    }

    pub fn wait_for_exit(&mut self, ordinal: usize) -> ExitStatus {
        let process = &mut self.pods.get_mut(&ordinal).unwrap().process;
        eventually(TIMEOUT, || process.try_wait().unwrap())
    }

    /// Like `kubectl exec`. Returns whether the command succeeded, and its output.
    pub fn try_exec(&self, ordinal: usize, command: &[&str]) -> (bool, String) {
        suite::run(
            self.dir.path(),
            self.pods[&ordinal].container.command(command),
        )
    }

    pub fn exec(&self, ordinal: usize, command: &[&str]) -> String {
        let (succeeded, output) = self.try_exec(ordinal, command);
        assert!(succeeded, "{command:?} failed in pod {ordinal}: {output}");
        output
    }

    /// Connects to the container port with this name.
    pub fn connect(&self, ordinal: usize, port_name: &str) -> Option<TcpStream> {
        let ports = items(&self.pods[&ordinal].container.spec["ports"]);
        let port = &ports.iter().find(|port| port["name"] == port_name).unwrap()["containerPort"];
        let address = format!("{}:{port}", self.address(ordinal)).parse().unwrap();
        let stream = TcpStream::connect_timeout(&address, TIMEOUT).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(stream)
    }

    /// Whether all of the pod's probes succeed.
    pub fn is_ready(&self, ordinal: usize) -> bool {
        let spec = &self.pods[&ordinal].container.spec;
        let mut probes = ["startupProbe", "livenessProbe", "readinessProbe"]
            .into_iter()
            .filter_map(|name| spec.get(name));
        probes.all(|probe| {
            if let Some(get) = probe.get("httpGet") {
                let stream = self.connect(ordinal, text(&get["port"]));
                stream.is_some_and(|stream| http_probe(stream, text(&get["path"])).unwrap_or(false))
            } else if let Some(socket) = probe.get("tcpSocket") {
                self.connect(ordinal, text(&socket["port"])).is_some()
            } else {
                self.try_exec(ordinal, &words(&probe["exec"]["command"])).0
            }
        })
    }

    pub fn wait_until_ready(&mut self, ordinals: &[usize]) {
        for &ordinal in ordinals {
            eventually(TIMEOUT, || {
                for (ordinal, pod) in &mut self.pods {
                    assert_eq!(
                        pod.process.try_wait().unwrap(),
                        None,
                        "pod {ordinal} has exited"
                    );
                }
                let ready = self.is_ready(ordinal);
                if !ready {
                    std::thread::sleep(PROBE_INTERVAL);
                }
                ready.then_some(())
            });
        }
    }

    /// Runs the pre-stop hook, sends SIGTERM, and deletes everything of the pod except its persistent volume.
    pub fn delete(&mut self, ordinal: usize) {
        let pod = &self.pods[&ordinal];
        self.exec(
            ordinal,
            &words(&pod.container.spec["lifecycle"]["preStop"]["exec"]["command"]),
        );
        assert!(
            Command::new("kill")
                .arg(pod.process.id().to_string())
                .status()
                .unwrap()
                .success()
        );
        assert!(self.wait_for_exit(ordinal).success());
        self.kill(&[ordinal]);
    }

    /// Like [`Self::delete`], but as if the pods' hosts had failed.
    pub fn kill(&mut self, ordinals: &[usize]) {
        let pods: Vec<Pod> = ordinals
            .iter()
            .map(|ordinal| self.pods.remove(ordinal).unwrap())
            .collect();
        drop(pods);
        for &ordinal in ordinals {
            fs::remove_dir_all(self.pod_dir(ordinal)).unwrap();
        }
        self.update_dns();
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

impl Drop for StatefulSet {
    fn drop(&mut self) {
        for ordinal in self.pods.keys() {
            println!("The log of pod {ordinal}:\n{}", self.log(*ordinal));
        }
    }
}
