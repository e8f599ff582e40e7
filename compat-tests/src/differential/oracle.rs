//! A private RabbitMQ node that serves as the oracle, without affecting any shared installation.
//!
//! `COMPAT_DIFFERENTIAL_URL` names a running one. Otherwise a single node is started with its own ports, directories and epmd. It comes
//! from the local installation (Debian's paths) or from `RABBITMQ_ROOT`, the root directory of another Debian system. The latter uses
//! `chroot`, which needs root.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::client::{Address, Client};
use crate::{eventually, free_port};

const SERVER: &str = "usr/lib/rabbitmq/bin/rabbitmq-server";
const READY_TIMEOUT: Duration = Duration::from_secs(180);

/// An oracle, and the virtual hosts that programs may use at the same time.
pub struct Oracle {
    addresses: Vec<Address>,
    processes: Vec<Child>,
    dir: Option<tempfile::TempDir>,
}

impl Oracle {
    /// Finds or starts the oracle that the environment specifies. A started one has `vhosts` virtual hosts.
    ///
    /// # Errors
    /// The reason why no oracle is available.
    pub fn find(vhosts: usize) -> Result<Self, String> {
        if let Ok(url) = std::env::var("COMPAT_DIFFERENTIAL_URL") {
            return Ok(Self {
                addresses: addresses(&url)?,
                processes: Vec::new(),
                dir: None,
            });
        }
        let root = PathBuf::from(std::env::var("RABBITMQ_ROOT").unwrap_or_else(|_| "/".into()));
        if root.join(SERVER).exists() {
            Self::start(&root, vhosts)
        } else {
            Err(format!(
                "no COMPAT_DIFFERENTIAL_URL, and no {}",
                root.join(SERVER).display()
            ))
        }
    }

    /// The address of each virtual host.
    #[must_use]
    pub fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    fn start(root: &Path, vhosts: usize) -> Result<Self, String> {
        let dir = tempfile::Builder::new()
            .prefix("oracle")
            .tempdir_in(root.join("tmp"))
            .map_err(|error| error.to_string())?;
        let dir_in_root = Path::new("/tmp").join(dir.path().file_name().expect("a name"));
        let ports = [free_port(), free_port(), free_port()];
        let names: Vec<String> = (0..vhosts).map(|number| format!("d{number}")).collect();
        write_files(dir.path(), &dir_in_root, ports[0], &names)
            .map_err(|error| error.to_string())?;
        let run = |program: &str, arguments: &[&str]| {
            let mut command = Command::new(if root == Path::new("/") {
                "env"
            } else {
                "chroot"
            });
            if root != Path::new("/") {
                command.arg(root).arg("env");
            }
            command
                .args(environment(&dir_in_root, ports))
                .arg(program)
                .args(arguments);
            let log =
                std::fs::File::create(dir.path().join("log")).map_err(|error| error.to_string())?;
            command
                .stdin(Stdio::null())
                .stdout(log)
                .stderr(Stdio::null())
                .spawn()
                .map_err(|error| error.to_string())
        };
        // Start epmd as a child process. Otherwise it would outlive the test.
        let mapper = run("epmd", &["-port", &ports[1].to_string()])?;
        let mut oracle = Self {
            addresses: names
                .iter()
                .map(|name| address(&format!("127.0.0.1:{}", ports[0]), name))
                .collect(),
            processes: vec![mapper],
            dir: None,
        };
        eventually(READY_TIMEOUT, || {
            TcpStream::connect(("127.0.0.1", ports[1])).ok()
        });
        oracle.processes.push(run(&format!("/{SERVER}"), &[])?);
        oracle.dir = Some(dir);
        eventually(READY_TIMEOUT, || Client::open(&oracle.addresses[0]).ok());
        Ok(oracle)
    }
}

impl Drop for Oracle {
    fn drop(&mut self) {
        // The startup script has `exec`ed the node, so the signal reaches the node itself.
        for child in self.processes.iter_mut().rev() {
            let ended = Command::new("kill").arg(child.id().to_string()).status();
            drop(ended);
            drop(child.wait());
        }
        if std::thread::panicking()
            && let Some(dir) = &self.dir
        {
            let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
            println!("---- log of the oracle ----\n{log}---- end of log ----");
        }
    }
}

fn environment(dir_in_root: &Path, ports: [u16; 3]) -> Vec<String> {
    let path = std::env::var("PATH").unwrap_or_default();
    let dir_in_root = dir_in_root.display();
    vec![
        format!("HOME={dir_in_root}"),
        "LANG=C.UTF-8".into(),
        format!("PATH={path}:/usr/sbin:/sbin:/usr/bin:/bin"),
        format!("ERL_EPMD_PORT={}", ports[1]),
        format!("RABBITMQ_NODENAME=oracle{}@localhost", std::process::id()),
        format!("RABBITMQ_NODE_PORT={}", ports[0]),
        "RABBITMQ_NODE_IP_ADDRESS=127.0.0.1".into(),
        format!("RABBITMQ_DIST_PORT={}", ports[2]),
        format!("RABBITMQ_MNESIA_BASE={dir_in_root}/data"),
        format!("RABBITMQ_LOG_BASE={dir_in_root}"),
        format!("RABBITMQ_CONFIG_FILE={dir_in_root}/oracle"),
        format!("RABBITMQ_ENABLED_PLUGINS_FILE={dir_in_root}/plugins"),
        "RABBITMQ_ENABLED_PLUGINS=NONE".into(),
    ]
}

fn write_files(
    dir: &Path,
    dir_in_root: &Path,
    port: u16,
    vhosts: &[String],
) -> std::io::Result<()> {
    let list =
        |row: &dyn Fn(&String) -> String| vhosts.iter().map(row).collect::<Vec<_>>().join(",");
    let definitions = format!(
        r#"{{"vhosts":[{}],"users":[{{"name":"guest","password":"guest","tags":"administrator"}}],"permissions":[{}]}}"#,
        list(&|name| format!(r#"{{"name":"{name}"}}"#)),
        list(&|name| format!(
            r#"{{"user":"guest","vhost":"{name}","configure":".*","write":".*","read":".*"}}"#
        )),
    );
    std::fs::write(dir.join("definitions.json"), definitions)?;
    std::fs::write(
        dir.join("oracle.conf"),
        format!(
            "listeners.tcp.default = 127.0.0.1:{port}\nload_definitions = {}\nlog.console = true\nlog.console.level = warning\n",
            dir_in_root.join("definitions.json").display()
        ),
    )
}

fn address(socket: &str, vhost: &str) -> Address {
    Address {
        socket: socket.to_owned(),
        user: "guest".into(),
        password: "guest".into(),
        vhost: vhost.to_owned(),
    }
}

/// `amqp://user:password@host:port/vhost,vhost…`: each virtual host runs one program at a time.
fn addresses(url: &str) -> Result<Vec<Address>, String> {
    let bad = || format!("not amqp://user:password@host:port/vhost,…: {url}");
    let rest = url.strip_prefix("amqp://").ok_or_else(bad)?;
    let (login, rest) = rest.split_once('@').ok_or_else(bad)?;
    let (user, password) = login.split_once(':').ok_or_else(bad)?;
    let (socket, vhosts) = rest.split_once('/').ok_or_else(bad)?;
    Ok(vhosts
        .split(',')
        .map(|vhost| Address {
            socket: socket.into(),
            user: user.into(),
            password: password.into(),
            vhost: vhost.replace("%2f", "/"),
        })
        .collect())
}
