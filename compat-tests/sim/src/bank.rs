//! A bank, whose sums must stay exact through every fault, and in every backup.
//!
//! A fixed number of sums move between accounts. In one transaction, a worker takes a sum, writes the transfer to the journal, and passes
//! the sum on, sometimes through a delayed exchange. It may also reject the sum, which then returns through a retry queue. Some
//! transactions take sums from two accounts. A body is the sum's number and the number of its transfers so far.

use std::collections::BTreeMap;
use std::time::Duration;

use leveret::amqp::{AMQPValue, FieldTable};
use tokio::time::{sleep, timeout};

use crate::amqp::{Client, Field, GET_EMPTY, Incoming};
use crate::clients::{RETRY_EVERY, connect, pause, request};
use crate::exemptions::Exemption;
use crate::node::Services;
use crate::operator::put_policy;
use crate::world::{Phase, World};

/// The accounts come first. The last one is the holding queue of [`LATER`].
pub const QUEUES: [&str; 6] = [
    "bank-a",
    "bank-b",
    "bank-c",
    JOURNAL,
    RETRY,
    "amq.delayed.bank",
];
const ACCOUNTS: usize = 3;
const JOURNAL: &str = "bank-journal";
const RETRY: &str = "bank-retry";
const LATER: &str = "bank";
const SUMS: u64 = 6;
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a repeat has to arrive after the books have first balanced.
const REPEAT_WAIT: Duration = Duration::from_secs(2);

/// Opens the accounts, before any fault occurs.
pub async fn set_up(world: &World) {
    let forbid_failover = |services: Services| async move {
        let mut definition = FieldTable::default();
        definition.insert("failover".into(), AMQPValue::LongString("wait".into()));
        let pattern = "^(bank|pipeline)-".to_owned();
        put_policy(&services.direct(), "bank", pattern, definition)
            .await
            .ok()
    };
    while request(world, 0, TIMEOUT, forbid_failover)
        .await
        .flatten()
        .is_none()
    {
        sleep(RETRY_EVERY).await;
    }
    if open_accounts(world).await.is_none() {
        world.violation("the bank's accounts cannot be opened".to_owned());
    }
}

async fn open_accounts(world: &World) -> Option<()> {
    let (mut client, text) = (connect(world, 0, usize::MAX).await?, |text: &str| {
        Field::Text(text.to_owned())
    });
    let dead_letters_to = |queue| {
        [
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text(queue)),
        ]
    };
    client
        .declare_exchange(
            LATER,
            "x-delayed-message",
            &[("x-delayed-type", text("direct"))],
        )
        .await?;
    for account in &QUEUES[..ACCOUNTS] {
        client.declare(account, &dead_letters_to(RETRY)).await?;
        client.set_binding((account, LATER), account, true).await?;
    }
    let [exchange, key] = dead_letters_to(QUEUES[0]);
    client
        .declare(
            RETRY,
            &[exchange, key, ("x-message-ttl", Field::Number(50))],
        )
        .await?;
    client.declare(JOURNAL, &[]).await?;
    client.enable_transactions().await?;
    (0..SUMS).for_each(|sum| client.publish(("", QUEUES[0]), "", 0, &[], &format!("{sum} 0")));
    client.commit().await
}

pub async fn run(world: World) {
    for account in &QUEUES[..ACCOUNTS] {
        let world = world.clone();
        tokio::spawn(async move {
            while world.phase() == Phase::Load {
                _ = timeout(
                    Duration::from_millis(world.random_in(500..8000)),
                    work(&world, account),
                )
                .await;
                sleep(RETRY_EVERY).await;
            }
        });
    }
    let mut audited = 0;
    loop {
        // The cluster is audited after the load, and then each backup after its restore.
        let due = world.with(|state| state.restores + u64::from(state.phase > Phase::Load));
        if audited < due {
            audit_until_balanced(&world).await;
            audited = due;
        }
        world.with(|state| state.audits = audited);
        sleep(RETRY_EVERY).await;
    }
}

/// Returns an error while the auditor has not accepted the books of the current cluster.
pub fn audited(world: &World) -> Result<(), String> {
    world.with(
        |state| match state.audits > state.restores || !state.has_bank {
            true => Ok(()),
            false => Err(format!("the bank's auditor finds {}", state.audit_problem)),
        },
    )
}

fn parse(body: &[u8]) -> Option<(u64, u64)> {
    let (sum, transfers) = str::from_utf8(body).ok()?.split_once(' ')?;
    sum.parse().ok().zip(transfers.parse().ok())
}

async fn work(world: &World, account: &str) -> Option<()> {
    let at = world.any_node();
    let mut client = connect(world, at, usize::MAX).await?;
    client.enable_transactions().await?;
    while world.phase() == Phase::Load {
        pause(world, 0..100).await;
        let Some(first) = get(&mut client, account).await? else {
            continue;
        };
        let other = world.pick(&QUEUES[..ACCOUNTS]);
        let second = match other != account && world.pick(&[false, true]) {
            true => get(&mut client, other).await?,
            false => None,
        };
        for (tag, sum) in std::iter::once(first).chain(second) {
            pass_on(world, &client, tag, sum);
        }
        client.commit().await?;
        let set_of = |name: &str| {
            let cluster = world.cluster(at)?;
            cluster
                .topology()
                .read(|topology| Some(topology.queue("/", name)?.set()))
        };
        let is_joint = second.is_some() && set_of(account) != set_of(other);
        world.with(|state| {
            state.counts.transfers += 1;
            state.counts.joint_transfers += u64::from(is_joint);
        });
    }
    Some(())
}

/// Adds the transfer or the rejection of a sum to the transaction.
fn pass_on(world: &World, client: &Client, tag: u64, (sum, transfers): (u64, u64)) {
    let way = world.random_in(0..4);
    if way == 0 {
        return client.nack(tag, false);
    }
    // No policy applies to a holding queue, so in a larger cluster it can fail over, and then store a sum twice.
    let is_delayed =
        way == 1 && !Exemption::SkipDelayedTransfer.applies_if(world.plan.founders > 3);
    client.publish(("", JOURNAL), "", 0, &[], &format!("{sum} {transfers}"));
    let delay = [("x-delay", Field::Number(50))];
    client.publish(
        (
            if is_delayed { LATER } else { "" },
            world.pick(&QUEUES[..ACCOUNTS]),
        ),
        "",
        0,
        &delay[..usize::from(is_delayed)],
        &format!("{sum} {}", transfers + 1),
    );
    client.ack(tag);
}

/// Returns the next message of a queue, if it has one.
async fn get(client: &mut Client, queue: &str) -> Option<Option<(u64, (u64, u64))>> {
    client.get(queue);
    match client.receive().await? {
        Incoming::Delivered { tag, body, .. } => Some(Some((tag, parse(&body)?))),
        Incoming::Reply(GET_EMPTY) => Some(None),
        _ => None,
    }
}

/// Reads the books until they balance. A duplicate is final, but one audit may see a message twice because it has lost its leases.
async fn audit_until_balanced(world: &World) {
    while timeout(TIMEOUT, audit(world)).await != Ok(Some(())) {
        sleep(RETRY_EVERY).await;
    }
}

/// Leases all messages, and acknowledges none.
async fn audit(world: &World) -> Option<()> {
    let mut client = connect(world, world.any_node(), usize::MAX).await?;
    let (mut sums, mut journal, mut was_balanced) = (Vec::new(), Vec::new(), false);
    loop {
        for queue in &QUEUES[..=ACCOUNTS] {
            while let Some((_, entry)) = get(&mut client, queue).await? {
                if *queue == JOURNAL {
                    &mut journal
                } else {
                    &mut sums
                }
                .push(entry);
            }
        }
        let problem = imbalance(&sums, &journal);
        if problem.is_none() && was_balanced {
            return Some(());
        }
        was_balanced = problem.is_none();
        world.with(|state| state.audit_problem = problem.unwrap_or_default());
        sleep(if was_balanced {
            REPEAT_WAIT
        } else {
            RETRY_EVERY
        })
        .await;
    }
}

/// Checks that each sum exists once, and that the journal has each of its transfers once.
fn imbalance(sums: &[(u64, u64)], journal: &[(u64, u64)]) -> Option<String> {
    let mut numbers: Vec<u64> = sums.iter().map(|(sum, _)| *sum).collect();
    numbers.sort_unstable();
    if !numbers.into_iter().eq(0..SUMS) {
        return Some(format!("these sums: {sums:?}"));
    }
    let mut surplus: BTreeMap<(u64, u64), i64> = BTreeMap::new();
    journal
        .iter()
        .for_each(|entry| *surplus.entry(*entry).or_default() += 1);
    for &(sum, transfers) in sums {
        (0..transfers).for_each(|transfer| *surplus.entry((sum, transfer)).or_default() -= 1);
    }
    surplus.retain(|_, count| *count != 0);
    (!surplus.is_empty())
        .then(|| format!("too many or too few of these transfers in the journal: {surplus:?}"))
}
