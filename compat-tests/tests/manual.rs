//! The manual's code samples run, and its links resolve.
//!
//! The words after a code block's opening fence select its check; docs/contributing/making-changes.md lists them. The samples run
//! on one broker in the order of the index, as a reader would try them, so each page needs its own object names.

mod markdown;
mod samples;

use std::process::Command;

use compat_tests::{Certificates, binary, skip_on_external_broker, workspace_dir};

use markdown::{Page, pages};
use samples::{Language, Sandbox, run_page};

const TUTORIAL: &str = "docs/getting-started/first-messages.md";

#[test]
fn every_link_and_anchor_resolves() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for page in pages() {
        for link in page.local_links() {
            checked += 1;
            let target = page.resolve(&link);
            let anchor = link.split_once('#').map(|(_, anchor)| anchor.to_owned());
            let found = target.is_some_and(|target| {
                anchor.is_none_or(|anchor| Page::read(&target).anchors().contains(&anchor))
            });
            if !found {
                broken.push(format!("{}: {link}", page.path.display()));
            }
        }
    }
    assert!(checked > 100, "only {checked} links were found");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn every_page_is_linked_from_an_index() {
    let docs = workspace_dir().join("docs").canonicalize().expect("docs");
    let mut listed = vec![docs.join("README.md")];
    for index in ["README.md", "decisions/README.md"] {
        let index = Page::read(&docs.join(index));
        let links = index.local_links();
        listed.extend(links.iter().filter_map(|link| index.resolve(link)));
    }
    let paths = pages().into_iter().map(|page| page.path);
    let unlisted: Vec<_> = paths
        .filter(|path| path.starts_with(&docs) && !listed.contains(path))
        .collect();
    assert!(unlisted.is_empty(), "not in an index: {unlisted:?}");
}

#[test]
fn configuration_and_json_samples_are_valid() {
    // `config check` opens the certificates that a sample names.
    let certificates = Certificates::new();
    let directory = certificates.dir().display().to_string();
    let file = certificates.path("sample.conf");
    let mut checked = 0;
    for page in pages() {
        for block in &page.blocks {
            let location = page.location(block);
            if block.fence == "json" {
                let parsed = serde_json::from_str::<serde_json::Value>(&block.code);
                assert!(parsed.is_ok(), "{location}: {parsed:?}");
            } else if block.fence == "ini" {
                let sample = block.code.replace("/etc/rabbitmq/tls", &directory);
                std::fs::write(&file, sample).expect("the sample is written");
                let mut check = Command::new(binary());
                let output = check.args(["config", "check"]).arg(&file).output();
                let output = output.expect("leveret starts");
                assert!(output.status.success(), "{location}: {output:?}");
                checked += 1;
            }
        }
    }
    assert!(checked > 0, "no configuration sample was found");
}

/// All pages, in the order in which the index first links to them. Unlisted pages, such as the project's README, come first.
fn pages_in_reading_order() -> Vec<Page> {
    let index = Page::read(&workspace_dir().join("docs/README.md"));
    let links = index.local_links();
    let listed: Vec<_> = links
        .iter()
        .filter_map(|link| index.resolve(link))
        .collect();
    let mut pages = pages();
    pages.sort_by_key(|page| listed.iter().position(|path| *path == page.path));
    pages
}

/// Runs the samples in `languages` of all pages on one broker.
fn run_samples(languages: &[Language]) {
    if skip_on_external_broker("the manual") {
        return;
    }
    let tools = languages.iter().map(|language| language.install());
    let Some(tools) = tools.collect::<Option<Vec<_>>>() else {
        return;
    };
    let sandbox = Sandbox::start();
    let ran: usize = pages_in_reading_order()
        .iter()
        .map(|page| run_page(page, &tools, &sandbox))
        .sum();
    assert!(ran > 0, "no sample in {languages:?} was found");
}

/// The two run together because the commands on a page act on the queues that its Python samples declare.
#[test]
fn python_and_shell_samples_run() {
    run_samples(&[Language::Python, Language::Shell]);
}

#[test]
fn java_samples_run() {
    run_samples(&[Language::Java]);
}

#[test]
fn go_samples_run() {
    run_samples(&[Language::Go]);
}

#[test]
fn node_samples_run() {
    run_samples(&[Language::Node]);
}

/// The Rust sample is compiled into this binary, which already links lapin. Its `main` would connect to the default port.
#[allow(dead_code)]
mod rust_sample {
    include!("manual/first_message.rs");

    #[tokio::test]
    async fn matches_the_manual_and_runs() {
        let pages = super::pages();
        let blocks = pages.iter().flat_map(|page| &page.blocks);
        let rust = blocks.filter(|block| block.fence == "rust");
        let code: Vec<&str> = rust.map(|block| block.code.as_str()).collect();
        assert_eq!(code, [include_str!("manual/first_message.rs")]);

        let broker = compat_tests::Broker::start();
        let limit = std::time::Duration::from_secs(300);
        let received = tokio::time::timeout(limit, send_and_receive(broker.url())).await;
        assert_eq!(received.expect("in time").expect("no error"), "hello");
    }
}

#[test]
fn every_alert_links_to_its_entry() {
    let rules =
        std::fs::read_to_string(workspace_dir().join("docker/alerts.yml")).expect("the rules");
    let anchors = Page::read(&workspace_dir().join("docs/operations/alerts.md")).anchors();
    let alerts = Vec::from_iter(rules.split("- alert: ").skip(1));
    assert!(alerts.len() > 10);
    for rule in alerts {
        let anchor = rule.lines().next().expect("a name").to_lowercase();
        assert!(
            rule.contains(&format!(
                "runbook_url: docs/operations/alerts.md#{anchor}\n"
            )),
            "{rule}"
        );
        assert!(anchors.contains(&anchor), "{anchor}");
    }
}
