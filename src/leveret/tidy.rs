//! Source conventions that the compiler does not check. Cargo enforces the dependencies between crates, and this module their direction.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The directories of `src` by layer, lowest first. A crate may depend on its own directory and on lower layers.
const LAYERS: &[&[&str]] = &[
    &["foundation"],
    &["state", "storage"],
    &["cluster"],
    &["broker"],
    &["links", "protocols"],
    &["management"],
    &["leveret"],
];

/// Directories whose modules are layers: the path, its name in `use`, and the modules from the lowest up. Each may use only earlier ones.
const MODULE_LAYERS: [(&str, &str, &str); 4] = [
    (
        "broker/core/",
        "crate",
        "observe rules node publish definitions forward direct work consume connection",
    ),
    (
        "state/queue/set/",
        "crate::set",
        "model index backlog consumers deduplication mqtt tier queue machine",
    ),
    (
        "state/queue/set/queue/",
        "crate::set::queue",
        "context message_count delays queue_index header work stream shard consume publish part pages sections test",
    ),
    (
        "cluster/control/",
        "crate",
        "options rules health neighbours load planner sets leading voter_changes deleted_queues elections expiry load_reports runners \
         membership reconcile moves level controller balance queue_repair set_recovery backup requests start",
    ),
];

/// Calls that may appear only in the listed files.
const RESTRICTED_CALLS: &[(&str, &[&str])] = &[
    (
        "SystemTime::",
        &["foundation/base/clock.rs", "leveret/node/telemetry.rs"],
    ),
    // A replica owns its two tasks and joins them at shutdown.
    // The heartbeat and pipe tasks end with their last quiet replica or pipe.
    // HTTP/2 tasks and request handlers end with their inter-node connection.
    (
        "tokio::spawn(",
        &[
            "foundation/runtime/lib.rs",
            "cluster/raft/group.rs",
            "cluster/raft/node_heartbeats.rs",
            "cluster/replication/peer/executor.rs",
            "cluster/replication/peer/service.rs",
        ],
    ),
];

/// The crates that a publish, a delivery or an HTTP request passes through.
const MESSAGE_PATH: &[&str] = &[
    "foundation/base/",
    "foundation/amqp/",
    "foundation/net/",
    "state/",
    "storage/",
    "cluster/",
    "broker/client/",
    "broker/core/",
    "protocols/amqp091/",
    "protocols/http/",
    "protocols/http-queues/",
    "management/",
];

/// CMQ and SNS never import SQS, and reuse its type names for their own equivalents.
const DIALECTS: &[&str] = &["protocols/http-queues/cmq/", "protocols/http-queues/sns/"];

/// The large types, with the most methods and files that each may have. New work goes into one of their parts.
const LARGE_TYPES: [(&str, usize, usize); 3] = [
    ("SetMachine", 132, 28),
    ("Cluster", 72, 12),
    ("Broker", 109, 24),
];

const LINES_MAX: usize = 600;
const LINE_WIDTH_MAX: usize = 140;

fn sources() -> Vec<(String, String)> {
    fn walk(dir: &Path, out: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                walk(&path, out);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                out.push(path);
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    walk(&root, &mut files);
    files.sort();
    let read = |path: PathBuf| {
        let name = path
            .strip_prefix(&root)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned();
        (name, fs::read_to_string(&path).unwrap())
    };
    files.into_iter().map(read).collect()
}

/// Returns the lines of a file without comments and test-only items. Relies on rustfmt's indentation.
fn code(text: &str) -> impl Iterator<Item = &str> {
    let mut test_item = None;
    text.lines().filter(move |line| {
        let words = line.trim_start();
        let indent = line.len() - words.len();
        if words.starts_with("//") {
            return false;
        }
        match test_item {
            None if words == "#[cfg(test)]" => test_item = Some(indent),
            None => return true,
            Some(at) if at == indent && words.ends_with(['}', ';', ',']) => test_item = None,
            Some(_) => {}
        }
        false
    })
}

#[test]
fn crates_depend_only_on_their_own_directory_and_lower_layers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let crates: BTreeMap<&str, &str> = manifest
        .lines()
        .filter_map(|line| line.strip_suffix("\" }")?.split_once(" = { path = \"src/"))
        .collect();
    assert!(crates.contains_key("leveret-core"));
    let place = |path: &str| {
        let directory = path.split('/').next().unwrap().to_owned();
        let layer = LAYERS.iter().position(|layer| layer.contains(&&*directory));
        (
            layer.unwrap_or_else(|| panic!("{path} is in no layer")),
            directory,
        )
    };
    for (name, path) in &crates {
        assert_eq!(
            name.strip_prefix("leveret-"),
            path.rsplit('/').next(),
            "a crate has the name of its directory"
        );
        let manifest = fs::read_to_string(root.join("src").join(path).join("Cargo.toml")).unwrap();
        let keys = manifest
            .lines()
            .filter_map(|line| line.split(['.', ' ']).next());
        for used in keys.filter_map(|key| crates.get(key)) {
            assert!(
                place(used) == place(path) || place(used).0 < place(path).0,
                "{name} must not depend on src/{used}"
            );
        }
    }
}

#[test]
fn only_the_legacy_modules_rules_and_encodings_of_the_state_machines_name_a_feature_level() {
    const FILES: [&str; 3] = ["/snapshot.rs", "/codec.rs", "/set/model/rules.rs"];
    for (name, text) in sources() {
        let is_exempt = name.contains("/legacy/") || FILES.iter().any(|file| name.ends_with(file));
        let is_exempt =
            (is_exempt && name.starts_with("state/")) || name == "foundation/base/level.rs";
        if !is_test(&name) && !is_exempt {
            for line in code(&text) {
                let line = line
                    .replace("ClusterLevel::NEWEST", "")
                    .replace("ClusterLevel::FIRST", "")
                    .replace("ClusterLevel::OLDEST_SERVED", "")
                    .replace("ClusterLevel::ALL", "");
                assert!(
                    !line.contains("ClusterLevel::"),
                    "{name} must ask for a `Feature`: {line}"
                );
            }
        }
    }
}

#[test]
fn only_the_state_machines_ask_for_a_feature_of_an_earlier_level() {
    let levels = include_str!("../foundation/base/level.rs");
    let (_, newest) = levels.rsplit_once("\" {\n").unwrap();
    let (newest, _) = newest.split_once("\n    }").unwrap();
    for (name, text) in sources() {
        let is_exempt = is_test(&name) || name.starts_with("state/");
        for line in code(&text).filter(|_| !is_exempt) {
            let uses = line
                .match_indices("Feature::")
                .filter(|(at, _)| line[..*at].ends_with(['(', ':']));
            for rest in uses.map(|(at, path)| &line[at + path.len()..]) {
                let feature = rest.split(|c: char| !c.is_alphanumeric()).next().unwrap();
                assert!(
                    newest.contains(&format!(" {feature},")),
                    "{name}: every node that serves has {feature}"
                );
            }
        }
    }
}

#[test]
fn layered_modules_use_only_lower_ones() {
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name)) {
        for (root, prefix, layers) in MODULE_LAYERS {
            let Some(path) = name.strip_prefix(root) else {
                continue;
            };
            // A module in `legacy` belongs to the layer of the same name.
            let path = path.strip_prefix("legacy/").unwrap_or(path);
            let module = path.split(['/', '.']).next().unwrap();
            let mut higher = layers.split(' ').skip_while(|layer| *layer != module);
            if higher.next().is_none() {
                assert!(
                    !path.contains('/') && (module == "mod" || prefix == "crate"),
                    "{name} is in no layer"
                );
            }
            // A relative path can leave the module too.
            let depth = path.trim_end_matches("/mod.rs").split('/').count();
            let prefixes = [
                format!("{prefix}::"),
                format!("{prefix}::legacy::"),
                "super::".repeat(depth),
            ];
            for layer in higher {
                for used in prefixes
                    .iter()
                    .flat_map(|prefix| ["::", ";"].map(|end| format!("{prefix}{layer}{end}")))
                {
                    assert!(
                        !code(text).any(|line| line.contains(&used)),
                        "{name} uses {layer}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_large_types_do_not_grow() {
    let sources = sources();
    for (name, methods_max, files_max) in LARGE_TYPES {
        let count = |text: &str| {
            let mut is_inside = false;
            let methods = code(text).filter(|line| {
                if line.starts_with(['i', '}']) {
                    is_inside = line.starts_with("impl ")
                        && line.split([' ', ':']).rev().take(2).eq(["{", name])
                        && !line.contains(" for ");
                }
                let is_item = line
                    .strip_prefix("    ")
                    .is_some_and(|rest| !rest.starts_with(' '));
                is_inside && is_item && line.contains(" fn ")
            });
            methods.count()
        };
        let product = sources.iter().filter(|(file, _)| !is_test(file));
        let counts: Vec<usize> = product
            .map(|(_, text)| count(text))
            .filter(|count| *count > 0)
            .collect();
        let (methods, files) = (counts.iter().sum(), counts.len());
        assert!(
            (1..=methods_max).contains(&methods) && files <= files_max,
            "{name} has {methods} methods in {files} files"
        );
    }
}

#[test]
fn code_after_a_test_item_is_checked() {
    let text = "#[cfg(test)]\nmod test;\nuse a;\nimpl B {\n    #[cfg(test)]\n    fn c() {\n        d;\n    }\n    // e\n    fn f() {}\n}";
    let read: Vec<_> = code(text).collect();
    assert_eq!(read, ["use a;", "impl B {", "    fn f() {}", "}"]);
}

#[test]
fn public_types_on_the_message_path_have_unique_names() {
    let mut definitions = BTreeMap::<&str, Vec<&str>>::new();
    let sources = sources();
    for (name, text) in &sources {
        let among = |places: &[&str]| places.iter().any(|place| name.starts_with(place));
        if is_test(name) || !among(MESSAGE_PATH) || among(DIALECTS) {
            continue;
        }
        for line in code(text).filter(|line| line.starts_with("pub")) {
            let words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
            let mut words =
                words.skip_while(|word| !["struct", "enum", "trait", "type"].contains(word));
            if let Some(word) = words.nth(1) {
                definitions.entry(word).or_default().push(name);
            }
        }
    }
    assert!(definitions.contains_key("Outbox"));
    definitions.retain(|_, files| files.len() > 1);
    assert!(
        definitions.is_empty(),
        "duplicate type names: {definitions:?}"
    );
}

fn is_test(name: &str) -> bool {
    name.contains("test") || name == "leveret/tidy.rs"
}

#[test]
fn restricted_calls_appear_only_in_their_files() {
    let mut violations = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name)) {
        for line in code(text) {
            for (word, places) in RESTRICTED_CALLS {
                if line.contains(word) && !places.iter().any(|place| name.starts_with(place)) {
                    violations.push(format!("{name}: {}", line.trim()));
                }
            }
        }
    }
    assert!(
        violations.is_empty(),
        "restricted calls:\n{}",
        violations.join("\n")
    );
}

#[test]
fn files_are_short_and_documented() {
    let mut violations = Vec::new();
    for (name, text) in sources() {
        let lines = text.lines().count();
        if lines > LINES_MAX && !is_test(&name) {
            violations.push(format!("{name}: {lines} lines"));
        }
        if let Some(line) = text
            .lines()
            .find(|line| line.chars().count() > LINE_WIDTH_MAX && !is_test(&name))
        {
            violations.push(format!(
                "{name}: line too wide: {}",
                &line.trim()[..40.min(line.trim().len())]
            ));
        }
        if !text.starts_with("//!") && !is_test(&name) {
            violations.push(format!("{name}: no module documentation"));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn files_named_in_the_format_documentation_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = fs::read_to_string(root.join("docs/formats.md")).unwrap();
    for named in docs
        .split('`')
        .filter(|part| part.starts_with("src/") && part.ends_with(".rs"))
    {
        assert!(
            root.join(named).exists(),
            "docs/formats.md names {named}, which does not exist"
        );
    }
}

#[test]
fn the_dockerfile_copies_only_files_in_its_build_context() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let context = fs::read_to_string(root.join(".dockerignore")).unwrap();
    let dockerfile = fs::read_to_string(root.join("docker/Dockerfile")).unwrap();
    let copied: Vec<&str> = dockerfile
        .lines()
        .filter_map(|line| line.strip_prefix("COPY "))
        .flat_map(str::split_whitespace)
        .filter_map(|word| word.strip_prefix("docker/"))
        .collect();
    assert!(!copied.is_empty());
    for file in copied {
        let included = format!("!docker/{file}");
        assert!(
            context.lines().any(|line| line == included),
            ".dockerignore keeps out docker/{file}"
        );
        assert!(
            root.join("docker").join(file).is_file(),
            "docker/{file} does not exist"
        );
    }
}
