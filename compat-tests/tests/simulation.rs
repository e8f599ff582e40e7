//! Runs the short form of the cluster simulation: a fixed set of seeds, and one seed twice.
//!
//! `sim/` is a separate workspace, so that the dependency features that it needs stay out of the binary that the other suites test. It is
//! built into this workspace's target directory, which already has most of its dependencies.

use std::collections::BTreeSet;
use std::path::Path;

use compat_tests::{cargo, profile, suite_dir, target_dir, workspace_dir};

#[test]
#[ignore = "slow: compiles the broker a second time"]
fn simulation_passes_for_its_fixed_seeds() {
    let output = cargo()
        .args(["test", "--profile", profile(), "--locked", "--target-dir"])
        .arg(target_dir())
        .current_dir(suite_dir().join("sim"))
        .output()
        .expect("cargo runs");
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(
        output.status.success(),
        "the simulation failed, see above for the seeds"
    );
    assert!(text.contains("3 passed"), "the simulation ran no seed");
}

/// Names and versions in the lock file of a workspace.
fn locked_packages(workspace: &Path) -> BTreeSet<(String, String)> {
    let text = std::fs::read_to_string(workspace.join("Cargo.lock")).unwrap();
    let word = |line: Option<&str>| Some(line?.split('"').nth(1)?.to_owned());
    let packages = text.split("[[package]]").skip(1).map(|package| {
        let mut lines = package.lines().skip(1);
        (word(lines.next()).unwrap(), word(lines.next()).unwrap())
    });
    packages.collect()
}

#[test]
fn simulation_uses_the_shipped_dependency_versions() {
    let (shipped, simulated) = (
        locked_packages(&workspace_dir()),
        locked_packages(&suite_dir().join("sim")),
    );
    let names: BTreeSet<_> = shipped.iter().map(|(name, _)| name).collect();
    let differ: Vec<_> = simulated
        .difference(&shipped)
        .filter(|(name, _)| names.contains(name))
        .collect();
    assert!(differ.is_empty(), "in sim/Cargo.lock only: {differ:?}");
    assert!(simulated.intersection(&shipped).count() > 200);
}
