//! Runs a page's samples against a broker, with the clients that the stock client suites install.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use compat_tests::suite::{python, require_apt_packages, run, source_dir};
use compat_tests::{Broker, TempDir, binary, workspace_dir};

use super::TUTORIAL;
use super::markdown::Page;
use crate::clients::stock_clients::{install_go, install_maven, install_node};

/// The access key that SQS, SNS and CMQ samples read from the environment.
const KEY_ID: &str = "AKIDmanual";
const KEY_SECRET: &str = "secret-of-the-manual";

/// Ends a sample that waits for a message that never comes. Generous, because Go and Java compile first.
const SAMPLE_SECONDS_MAX: &str = "900";

/// Maven's offline repository has Surefire but no plugin that runs a main class, so a test calls it.
const JAVA_RUNNER: &str = "class RunTest { @org.junit.jupiter.api.Test void run() throws Exception { FirstMessage.main(null); } }";

#[derive(Clone, Copy, Debug)]
pub enum Language {
    Shell,
    Python,
    Java,
    Go,
    Node,
}

/// A language whose toolchain and client are installed.
pub struct Tool {
    language: Language,
    program: PathBuf,
}

impl Language {
    /// Installs the client. Returns `None`, after printing the reason, if the toolchain is missing.
    pub fn install(self) -> Option<Tool> {
        let probe = ["sh", "-c", "curl --version && openssl version"];
        let program = match self {
            Self::Shell => {
                require_apt_packages("manual", &["curl", "openssl"], &probe).then(|| "bash".into())
            }
            Self::Python => python("python"),
            Self::Java => install_maven("amqp-client").then(|| "mvn".into()),
            Self::Go => install_go("amqp091-go").then(|| "go".into()),
            Self::Node => install_node("amqplib").then(|| "node".into()),
        };
        Some(Tool {
            language: self,
            program: program?,
        })
    }

    const fn fence(self) -> &'static str {
        match self {
            Self::Shell => "sh test",
            Self::Python => "python",
            Self::Java => "java",
            Self::Go => "go",
            Self::Node => "js",
        }
    }
}

/// Runs the page's samples in the languages of `tools`, checks their output, and returns how many there were.
pub fn run_page(page: &Page, tools: &[Tool], sandbox: &Sandbox) -> usize {
    let mut ran = 0;
    for (index, block) in page.blocks.iter().enumerate() {
        let matches = |tool: &&Tool| tool.language.fence() == block.fence;
        let Some(tool) = tools.iter().find(matches) else {
            continue;
        };
        let location = page.location(block);
        let (succeeded, output) = sandbox.run(tool, &block.code);
        assert!(succeeded, "{location} failed:\n{output}");

        let next = page.blocks.get(index + 1);
        let expected = next.filter(|next| next.fence == "text output");
        let mut printed = output.lines();
        for line in expected.iter().flat_map(|block| block.code.lines()) {
            let found = printed.any(|printed| printed == line);
            assert!(found, "{location} did not print {line:?}:\n{output}");
        }
        ran += 1;
    }
    ran
}

/// A broker and a working directory, set up like the installation that the manual describes.
pub struct Sandbox {
    broker: Broker,
    directory: TempDir,
}

impl Sandbox {
    pub fn start() -> Self {
        let sandbox = Self {
            // No sample may make the broker connect to another host.
            broker: Broker::start_with(&[("leveret.http.push.only_listed", "true")]),
            directory: TempDir::new().expect("a temporary directory"),
        };
        let bin = sandbox.path("bin");
        std::fs::create_dir(&bin).expect("a directory");
        for name in ["leveret", "rabbitmqctl"] {
            symlink(binary(), bin.join(name)).expect("a link");
        }
        let import = format!(
            "rabbitmqctl enable_feature_flag all && echo {KEY_SECRET} | leveret keys import guest {KEY_ID}"
        );
        let (succeeded, output) = sandbox.execute(Path::new("sh"), &["-c", &import]);
        assert!(succeeded, "{output}");
        sandbox
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a file, with the default addresses replaced by this broker's.
    fn write(&self, name: &str, code: &str) {
        let broker = &self.broker;
        let amqp = format!("127.0.0.1:{}", broker.amqp_port());
        let code = code
            .replace("localhost:5672", &amqp)
            .replace("http://localhost:15672", &broker.management_url())
            .replace("http://localhost:15692/metrics", &broker.metrics_url())
            .replace("http://localhost:9324", &broker.http_url());
        assert!(!code.contains("localhost:"), "unknown address in:\n{code}");
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        std::fs::write(path, code).expect("the sample is written");
    }

    /// Makes a file or directory of a client suite available in the working directory.
    fn link(&self, suite: &str, name: &str) {
        if !self.path(name).exists() {
            symlink(source_dir(suite).join(name), self.path(name)).expect("a link");
        }
    }

    fn run(&self, tool: &Tool, code: &str) -> (bool, String) {
        let arguments: &[&str] = match tool.language {
            Language::Shell => {
                self.write("sample.sh", code);
                &["-eu", "-o", "pipefail", "sample.sh"]
            }
            Language::Python => {
                // The CMQ SDK imports this module without using it, and Python 3.13 has removed it.
                self.write("mailcap.py", "subst = None\n");
                self.write("sample.py", &python_program(code));
                &["sample.py"]
            }
            Language::Java => {
                self.link("amqp-client", "pom.xml");
                self.write("src/test/java/FirstMessage.java", code);
                self.write("src/test/java/RunTest.java", JAVA_RUNNER);
                &["-B", "-o", "test"]
            }
            Language::Go => {
                self.link("amqp091-go", "go.mod");
                self.link("amqp091-go", "go.sum");
                self.write("main.go", code);
                &["run", "main.go"]
            }
            Language::Node => {
                self.link("amqplib", "node_modules");
                self.write("sample.mjs", code);
                &["sample.mjs"]
            }
        };
        self.execute(&tool.program, arguments)
    }

    fn execute(&self, program: &Path, arguments: &[&str]) -> (bool, String) {
        let inherited = std::env::var("PATH").expect("PATH");
        let search_path = format!("{}:{inherited}", self.path("bin").display());
        // `leveret check` takes the broker's addresses from its configuration file.
        let configuration = self.broker.data_dir().join("test.conf");
        let mut command = Command::new("timeout");
        command
            .arg(SAMPLE_SECONDS_MAX)
            .arg(program)
            .args(arguments)
            .current_dir(self.directory.path())
            .env("PATH", search_path)
            .env("RABBITMQ_MNESIA_DIR", self.broker.data_dir().join("data"))
            .env("RABBITMQ_CONFIG_FILE", configuration)
            .env("no_proxy", "127.0.0.1")
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .envs(["AWS_ACCESS_KEY_ID", "CMQ_SECRET_ID"].map(|name| (name, KEY_ID)))
            .envs(["AWS_SECRET_ACCESS_KEY", "CMQ_SECRET_KEY"].map(|name| (name, KEY_SECRET)));
        run(self.directory.path(), command)
    }
}

/// Prefixes a fragment without imports with the tutorial's connection setup.
fn python_program(code: &str) -> String {
    if code.starts_with("import ") {
        return code.to_owned();
    }
    let tutorial = Page::read(&workspace_dir().join(TUTORIAL));
    let mut blocks = tutorial.blocks.iter();
    let setup = blocks.find(|block| block.fence == "python setup");
    format!("{}\n{code}", setup.expect("the setup block").code)
}
