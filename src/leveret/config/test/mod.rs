//! Tests that load files and environment variables, and check the resulting [`Config`] or errors.

mod in_force;
mod links;
mod listeners;
mod protections;
mod sources;
mod values;

use super::*;
use std::collections::BTreeMap;
use std::path::Path;

struct Case {
    directory: tempfile::TempDir,
    env: BTreeMap<String, String>,
}

impl Case {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let none = directory.path().join("none");
        fs::create_dir(&none).unwrap();
        let files = none.display().to_string();
        let env = BTreeMap::from([("RABBITMQ_CONFIG_FILES".to_owned(), files)]);
        Self { directory, env }
    }

    fn env(mut self, name: &str, value: &str) -> Self {
        self.env.insert(name.to_owned(), value.to_owned());
        self
    }

    fn load(&self, text: &str) -> Result<Loaded, ConfigErrors> {
        let path = self.directory.path().join("x.conf");
        fs::write(&path, text).unwrap();
        self.load_from(Some(path))
    }

    fn load_from(&self, file: Option<PathBuf>) -> Result<Loaded, ConfigErrors> {
        let env = |name: &str| self.env.get(name).cloned();
        load(&Sources {
            file,
            data_dir: None,
            listen: Vec::new(),
            management: None,
            http: None,
            prometheus: None,
            log_level: None,
            env: &env,
        })
    }
}

fn listeners(config: &Config) -> Vec<String> {
    config.listeners.iter().map(ToString::to_string).collect()
}
