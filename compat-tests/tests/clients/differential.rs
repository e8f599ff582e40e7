//! Runs random programs on Leveret and on RabbitMQ, and compares the results. See docs/testing.md for the command.
//!
//! The test installs RabbitMQ from conda-forge, unless `COMPAT_DIFFERENTIAL_URL` names a running one.

use compat_tests::differential::client::Address;
use compat_tests::differential::lockstep::{BrokerPair, run, shrink};
use compat_tests::differential::program::{Action, ChannelRef, Step};
use compat_tests::differential::{compare, framing, generate, program};
use compat_tests::{Broker, env_number};
use raw_amqp::method::Method;
use raw_amqp::value::Value;
use serde_json::json;

use crate::common::rabbitmq::RabbitMq;
use crate::common::site::Site;

/// The number of programs that run at the same time, each in its own virtual host.
const WORKERS: u64 = 4;
const PROGRAMS: u64 = 100;

/// Creates a virtual host, and returns its address for `guest`.
fn create_vhost(site: &Site, name: &str) -> Address {
    let encoded = name.replace('/', "%2f");
    site.write("PUT", &format!("vhosts/{encoded}"), &json!({}));
    let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
    site.write("PUT", &format!("permissions/{encoded}/guest"), &all);
    let mut address = Address::parse_all(&site.uri()).unwrap().remove(0);
    name.clone_into(&mut address.vhost);
    address
}

/// The checks share one test, because RabbitMQ takes longer to start than most of them take to run.
#[test]
fn clients_see_the_same_as_with_rabbitmq() {
    let (_rabbitmq, oracles) = match std::env::var("COMPAT_DIFFERENTIAL_URL") {
        Ok(url) => (None, Address::parse_all(&url).unwrap()),
        Err(_) => {
            let Some(rabbitmq) = RabbitMq::start() else {
                return;
            };
            let workers = 0..env_number("COMPAT_DIFFERENTIAL_WORKERS", WORKERS);
            let vhosts = workers.map(|worker| create_vhost(&rabbitmq.site, &format!("d{worker}")));
            let vhosts = vhosts.collect();
            (Some(rabbitmq), vhosts)
        }
    };
    let broker = Broker::start();
    let pair = |oracle: Address| BrokerPair {
        ours: create_vhost(&Site::of(&broker), &oracle.vhost),
        oracle,
    };
    let pairs: Vec<BrokerPair> = oracles.into_iter().map(pair).collect();
    assert_a_difference_is_found_and_shrunk(&pairs[0]);
    assert_broken_frames_get_the_same_responses(&pairs[0]);
    assert_random_programs_behave_the_same(&pairs);
}

fn assert_random_programs_behave_the_same(pairs: &[BrokerPair]) {
    let first = env_number("COMPAT_DIFFERENTIAL_SEED", 1);
    let count = env_number("COMPAT_DIFFERENTIAL_PROGRAMS", PROGRAMS);
    println!("seeds {first} to {}", first + count - 1);
    if count == 1 {
        println!("{}", program::text(&generate::program(first)));
    }
    let report = compare(pairs, first, count);
    println!("{report}");
    assert!(report.kinds.is_empty(), "there are differences; see above");
}

fn assert_broken_frames_get_the_same_responses(pair: &BrokerPair) {
    let mut differences = 0;
    for case in framing::CASES {
        let (theirs, ours) = framing::compare_responses(pair, case).unwrap();
        match case.differs {
            Some(reason) => println!("{}: {theirs:?} | {ours:?}: {reason}", case.name),
            None if theirs == ours => {}
            None => {
                differences += 1;
                println!("{}:\n  oracle {theirs:?}\n  ours   {ours:?}", case.name);
            }
        }
    }
    assert_eq!(
        differences,
        0,
        "of {} cases; see above",
        framing::CASES.len()
    );
}

#[test]
fn a_seed_always_gives_the_same_program() {
    let text = |seed| program::text(&generate::program(seed));
    assert_eq!(text(7), text(7));
    assert_ne!(text(7), text(8));
}

fn assert_a_difference_is_found_and_shrunk(pair: &BrokerPair) {
    let place = ChannelRef {
        connection: 0,
        channel: 1,
    };
    let declare = |name: &str| Method::new("queue.declare").text("queue", name);
    // Only Leveret knows this argument, and refuses the value.
    let argument = ("x-visibility-timeout".to_owned(), Value::I32(1));
    let own = declare("~q1").table("arguments", vec![argument]);
    let program: Vec<Step> = [declare("~q0"), own, declare("~q2")]
        .map(|method| Step {
            place,
            action: Action::Call(method),
        })
        .into();
    let found = run(pair, &program).unwrap().expect("a difference");
    assert_eq!(found.step, 1);
    let (smaller, _) = shrink(pair, &program, found).unwrap();
    assert_eq!(smaller.len(), 1);
    assert!(smaller[0].to_string().contains("x-visibility-timeout"));
}
