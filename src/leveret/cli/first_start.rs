//! Stops a first start beside other data, at which an empty broker with the default user would take the place of the real one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use leveret::config::Loaded;
use leveret::config::data_dir::of_package;
use leveret::node::identity::is_in_use;

/// The base directory of Debian's and RabbitMQ's own packages.
const PACKAGE_BASE: &str = "/var/lib/rabbitmq/mnesia";
/// One of these is in the directory of every RabbitMQ node.
const SIGNS: [&str; 3] = ["msg_stores", "node-type.txt", "schema.DAT"];

/// Returns the directory of a RabbitMQ node at or directly below `base`. One that only RabbitMQ's user may read counts too.
fn find(base: &Path) -> Option<PathBuf> {
    let entries = match std::fs::read_dir(base) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()),
        Err(error) => {
            return (error.kind() == ErrorKind::PermissionDenied).then(|| base.to_owned());
        }
    };
    let mut candidates = [base.to_owned()].into_iter().chain(entries);
    candidates.find(|dir| {
        let has_node_name = dir
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().contains(&b'@'));
        let is_closed =
            |error: std::io::Error| has_node_name && error.kind() == ErrorKind::PermissionDenied;
        SIGNS
            .iter()
            .any(|sign| dir.join(sign).try_exists().unwrap_or_else(is_closed))
    })
}

/// Checks that the node has started before, or that it replaces neither RabbitMQ nor the node in the package's directory.
///
/// # Errors
/// The explanation for the operator.
pub fn check(loaded: &Loaded) -> Result<(), String> {
    let (data_dir, process) = (&loaded.config.data_dir, &loaded.process);
    if data_dir.join("node.meta").exists() {
        return Ok(());
    }
    if let Some(default) = of_package().filter(|default| is_in_use(default)) {
        let (default, chosen) = (default.display(), data_dir.display());
        return Err(format!(
            "the data directory {chosen} is new, but {default} has a node. Move its files there, or delete them to start empty"
        ));
    }
    if process.ignores_rabbitmq_data {
        return Ok(());
    }
    let own = data_dir.read_dir().is_ok().then_some(data_dir.as_path());
    let package = of_package().map(|_| Path::new(PACKAGE_BASE));
    let mut bases = [own, process.data_base.as_deref(), package]
        .into_iter()
        .flatten();
    bases.find_map(find).map_or(Ok(()), |dir| {
        Err(format!(
            "{} has the data of RabbitMQ, which Leveret cannot read. To keep its users, queues and messages, run RabbitMQ on it again, \
             start Leveret elsewhere, and use `leveret migrate`. To start empty instead, set `leveret.ignore_rabbitmq_data = true`",
            dir.display()
        ))
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_node_is_found_by_its_files_and_not_by_its_name() {
        let base = tempfile::tempdir().unwrap();
        let node = base.path().join("rabbit@host");
        std::fs::create_dir(&node).unwrap();
        assert_eq!(
            [find(base.path()), find(&node.join("absent"))],
            [None, None]
        );
        std::fs::create_dir(node.join("msg_stores")).unwrap();
        assert_eq!(
            [find(base.path()), find(&node)],
            [Some(node.clone()), Some(node)]
        );
    }
}
