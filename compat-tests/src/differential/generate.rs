//! Generates random programs.
//!
//! A seed determines a theme (the probability of each kind of step, and the queues' arguments), a few initial declarations and bindings,
//! and about twenty steps. Programs need not be valid, but the small pools in [`super::alphabet`] make many steps succeed. The same seed
//! always gives the same program.

use super::alphabet::{self, EXCHANGES, QUEUES, TYPES};
use super::program::{Action, ChannelRef, Program, Settlement, Step, TagChoice};
use super::rng::Rng;
use raw_amqp::method::Method;
use raw_amqp::value::Value;

struct Theme {
    quorum: bool,
    unusual_arguments: bool,
    headers: bool,
    confirms: bool,
    transactions: bool,
    exclusive: bool,
    /// Queues that pass their dead letters on to the next one.
    dead_letters: bool,
    /// Percentages of step kinds: topology, publishing, consuming, settling, modes, illegal.
    weights: [usize; 6],
}

const MIN_STEPS: usize = 8;
const MAX_EXTRA_STEPS: usize = 24;
const BIG_BODY_BYTES: usize = 300_000;

/// The program of a seed.
#[must_use]
pub fn program(seed: u64) -> Program {
    let mut rng = Rng::new(seed);
    let theme = theme(&mut rng);
    let mut program = setup_steps(&mut rng, &theme);
    for _ in 0..MIN_STEPS + rng.below(MAX_EXTRA_STEPS) {
        let place = place(&mut rng);
        let number = program.len();
        step(&mut rng, &theme, place, number, &mut program);
    }
    remove_avoided(&mut program);
    program
}

/// Removes the cases in [`super::known::AVOIDED`] that can only be detected in the complete program.
fn remove_avoided(program: &mut Program) {
    let type_of = |method: &Method| {
        if method.name() != "queue.declare" {
            return None;
        }
        let mut arguments = method.table_of("arguments").iter();
        let found = arguments.find(|(name, _)| name == "x-queue-type");
        found.map(|(_, value)| value.clone())
    };
    let is_quorum = |step: &Step| match &step.action {
        Action::Call(method) => type_of(method) == Some(Value::Text("quorum".into())),
        _ => false,
    };
    let any_quorum = program.iter().any(is_quorum);
    for step in program {
        match &mut step.action {
            Action::Publish(_, properties, _) if any_quorum => properties.unset("priority"),
            Action::Call(method)
                if type_of(method).is_some() && method.text_of("queue").is_empty() =>
            {
                *method = method.clone().text("queue", QUEUES[0]);
            }
            _ => {}
        }
    }
}

fn theme(rng: &mut Rng) -> Theme {
    let weights = rng.pick(&[
        [20, 35, 22, 20, 2, 1],
        [50, 25, 12, 10, 2, 1],
        [10, 40, 20, 27, 3, 0],
        [25, 30, 20, 15, 8, 2],
        [30, 20, 20, 12, 10, 8],
        [8, 30, 36, 24, 2, 0],
    ]);
    Theme {
        quorum: rng.chance(12),
        unusual_arguments: rng.chance(25),
        headers: rng.chance(30),
        confirms: rng.chance(40),
        transactions: rng.chance(15),
        exclusive: rng.chance(15),
        dead_letters: rng.chance(30),
        weights,
    }
}

fn place(rng: &mut Rng) -> ChannelRef {
    ChannelRef {
        connection: usize::from(rng.chance(25)),
        channel: if rng.chance(25) { 2 } else { 1 },
    }
}

fn setup_steps(rng: &mut Rng, theme: &Theme) -> Program {
    let mut program = Program::new();
    let at = ChannelRef {
        connection: 0,
        channel: 1,
    };
    for name in &EXCHANGES[..rng.below(3)] {
        let declare = exchange_declare(rng)
            .text("exchange", name)
            .bit("passive", false);
        program.push(call(at, declare.bit("no-wait", false)));
    }
    for name in &QUEUES[..1 + rng.below(2)] {
        let declare = queue_declare(rng, theme)
            .text("queue", name)
            .bit("passive", false);
        program.push(call(at, declare));
    }
    for _ in 0..rng.below(3) {
        program.push(call(at, bind(rng)));
    }
    if theme.confirms {
        program.push(call(at, Method::new("confirm.select")));
    }
    if theme.transactions {
        program.push(call(place(rng), Method::new("tx.select")));
    }
    program
}

const fn call(place: ChannelRef, method: Method) -> Step {
    Step {
        place,
        action: Action::Call(method),
    }
}

fn step(rng: &mut Rng, theme: &Theme, place: ChannelRef, number: usize, out: &mut Program) {
    let mut draw = rng.below(theme.weights.iter().sum());
    let kind = theme
        .weights
        .iter()
        .position(|weight| {
            let here = draw < *weight;
            draw = draw.wrapping_sub(*weight);
            here
        })
        .expect("the draw is below the sum");
    match kind {
        0 => out.push(call(place, topology(rng, theme))),
        1 => publish(rng, theme, place, number, out),
        2 => out.push(call(place, consuming(rng))),
        3 => out.push(Step {
            place,
            action: settle(rng),
        }),
        4 => out.push(Step {
            place,
            action: modes(rng, theme),
        }),
        _ => out.push(illegal(rng, place)),
    }
}

fn topology(rng: &mut Rng, theme: &Theme) -> Method {
    match rng.below(100) {
        0..28 => queue_declare(rng, theme),
        28..45 => exchange_declare(rng),
        45..62 => bind(rng),
        62..70 => Method::new("queue.unbind")
            .text("queue", &alphabet::queue(rng))
            .text("exchange", &alphabet::exchange(rng))
            .text("key", &alphabet::pattern(rng)),
        70..77 => exchange_binding(rng, "exchange.bind"),
        77..80 => exchange_binding(rng, "exchange.unbind"),
        80..86 => Method::new("queue.purge")
            .text("queue", &alphabet::queue(rng))
            .bit("no-wait", rng.chance(10)),
        86..94 => Method::new("queue.delete")
            .text("queue", &alphabet::queue(rng))
            .bit("if-unused", !theme.quorum && rng.chance(30))
            .bit("if-empty", !theme.quorum && rng.chance(30))
            .bit("no-wait", rng.chance(10)),
        _ => Method::new("exchange.delete")
            .text("exchange", &alphabet::exchange(rng))
            .bit("if-unused", rng.chance(50))
            .bit("no-wait", rng.chance(10)),
    }
}

fn queue_declare(rng: &mut Rng, theme: &Theme) -> Method {
    let name = if rng.chance(4) {
        String::new()
    } else {
        alphabet::queue(rng)
    };
    let quorum = theme.quorum && rng.chance(80);
    let mut arguments = alphabet::queue_arguments(rng, quorum, theme.unusual_arguments);
    if theme.dead_letters && rng.chance(70) {
        alphabet::add_dead_letters(rng, &mut arguments);
    }
    Method::new("queue.declare")
        .text("queue", &name)
        .bit("passive", rng.chance(12))
        .bit("durable", quorum || rng.chance(50))
        .bit(
            "exclusive",
            rng.chance(if quorum {
                2
            } else if theme.exclusive {
                50
            } else {
                5
            }),
        )
        .bit("auto-delete", rng.chance(if quorum { 2 } else { 15 }))
        .bit("no-wait", rng.chance(5))
        .table("arguments", arguments)
}

fn exchange_declare(rng: &mut Rng) -> Method {
    let kind = match rng.below(100) {
        0..96 => rng.pick(TYPES),
        96 | 97 => "x-none",
        98 => "",
        _ => "Direct",
    };
    Method::new("exchange.declare")
        .text("exchange", &alphabet::exchange(rng))
        .text("type", kind)
        .bit("passive", rng.chance(10))
        .bit("durable", rng.chance(40))
        .bit("auto-delete", rng.chance(15))
        .bit("internal", rng.chance(8))
        .bit("no-wait", rng.chance(5))
        .table("arguments", alphabet::exchange_arguments(rng))
}

fn bind(rng: &mut Rng) -> Method {
    let arguments = if rng.chance(45) {
        alphabet::binding_arguments(rng)
    } else {
        Vec::new()
    };
    Method::new("queue.bind")
        .text("queue", &alphabet::queue(rng))
        .text("exchange", &alphabet::exchange(rng))
        .text("key", &alphabet::pattern(rng))
        .bit("no-wait", rng.chance(4))
        .table("arguments", arguments)
}

fn exchange_binding(rng: &mut Rng, name: &str) -> Method {
    let (mut destination, source) = (alphabet::exchange(rng), alphabet::exchange(rng));
    // The `amq.` exchanges are shared by all programs, so a binding between two of them would outlive the program.
    if destination.starts_with("amq.") && source.starts_with("amq.") {
        destination = "~e0".into();
    }
    let arguments = if rng.chance(30) {
        alphabet::binding_arguments(rng)
    } else {
        Vec::new()
    };
    Method::new(name)
        .text("destination", &destination)
        .text("source", &source)
        .text("key", &alphabet::pattern(rng))
        .table("arguments", arguments)
}

fn publish(rng: &mut Rng, theme: &Theme, place: ChannelRef, number: usize, out: &mut Program) {
    let (exchange, key) = if rng.chance(3) {
        (String::new(), "<r0>".to_owned())
    } else if rng.chance(55) {
        (String::new(), alphabet::queue(rng))
    } else {
        (alphabet::exchange(rng), alphabet::key(rng))
    };
    let properties = alphabet::properties(rng, theme.headers);
    let method = Method::new("basic.publish")
        .text("exchange", &exchange)
        .text("key", &key)
        .bit("mandatory", rng.chance(25));
    let mut body = format!("m{number}").into_bytes();
    match rng.below(100) {
        0 => body.resize(BIG_BODY_BYTES, b'.'),
        1..4 => body.clear(),
        4..8 => body.extend(b"-longer"),
        _ => {}
    }
    out.push(Step {
        place,
        action: Action::Publish(method, properties, body),
    });
    if rng.chance(5) {
        out.push(Step {
            place,
            action: Action::Wait(40),
        });
    }
}

fn consuming(rng: &mut Rng) -> Method {
    match rng.below(100) {
        0..45 => Method::new("basic.get")
            .text("queue", &alphabet::queue(rng))
            .bit("no-ack", rng.chance(35)),
        45..82 => Method::new("basic.consume")
            .text("queue", &alphabet::queue(rng))
            .text("consumer", &alphabet::tag(rng))
            .bit("no-local", rng.chance(5))
            .bit("no-ack", rng.chance(30))
            .bit("exclusive", rng.chance(12))
            .table("arguments", alphabet::consumer_arguments(rng)),
        82..85 => Method::new("basic.consume")
            .text("queue", "amq.rabbitmq.reply-to")
            .bit("no-ack", rng.chance(85)),
        85..94 => {
            let tag = if rng.chance(10) {
                "<t0>".into()
            } else {
                alphabet::tag(rng)
            };
            Method::new("basic.cancel")
                .text("consumer", &tag)
                .bit("no-wait", rng.chance(10))
        }
        _ => Method::new("basic.qos")
            .num("count", rng.pick(&[0, 1, 1, 2, 3]))
            .bit("global", rng.chance(25)),
    }
}

fn settle(rng: &mut Rng) -> Action {
    if rng.chance(8) {
        let name = if rng.chance(70) {
            "basic.recover"
        } else {
            "basic.recover-async"
        };
        return Action::Call(Method::new(name).bit("requeue", rng.chance(97)));
    }
    let verdict = match rng.below(10) {
        0..4 => Settlement::Ack,
        4..7 => Settlement::Nack(rng.chance(50)),
        _ => Settlement::Reject(rng.chance(50)),
    };
    let pick = match rng.below(100) {
        0..90 => TagChoice::Held(rng.below(6)),
        90..93 => TagChoice::Settled,
        93..95 => TagChoice::Unknown,
        _ => TagChoice::Zero,
    };
    Action::Settle(verdict, pick, rng.chance(30))
}

fn modes(rng: &mut Rng, theme: &Theme) -> Action {
    if theme.transactions && rng.chance(70) {
        let name = rng.pick(&["tx.commit", "tx.commit", "tx.rollback", "tx.select"]);
        return Action::Call(Method::new(name));
    }
    match rng.below(12) {
        0..3 => Action::Call(Method::new("confirm.select").bit("no-wait", rng.chance(20))),
        3 => Action::Call(Method::new("tx.select")),
        4 => Action::Call(Method::new("tx.commit")),
        5..8 => Action::Call(Method::new("channel.close").num("code", 200)),
        8 => Action::CloseConnection,
        9 => Action::DropConnection,
        10 => Action::Call(Method::new("channel.flow").bit("active", true)),
        _ => Action::Call(Method::new("access.request").text("realm", "/data")),
    }
}

/// A step that violates the protocol.
fn illegal(rng: &mut Rng, place: ChannelRef) -> Step {
    let method = match rng.below(14) {
        0 => Method::new("channel.open"),
        1 => Method::new("channel.flow"),
        2 => Method::new("basic.qos").num("size", 1),
        3 => {
            let method = Method::new("basic.publish").bit("immediate", true);
            let act = Action::Publish(method, alphabet::properties(rng, false), b"now".to_vec());
            return Step { place, action: act };
        }
        4 => Method::new("connection.open").text("vhost", "/"),
        5 => Method::new("channel.open-ok"),
        6 => Method::new("basic.consume-ok").text("consumer", "~c0"),
        7 => Method::new("queue.declare-ok").text("queue", "~q0"),
        8 => Method::new("connection.tune-ok"),
        9 => Method::new("basic.get-empty"),
        10 => Method::new("connection.update-secret").text("secret", "s"),
        11 => Method::new("channel.flow-ok").bit("active", true),
        12 => Method::new("connection.close-ok"),
        _ => Method::new("basic.ack").num("tag", 1),
    };
    let on_zero = method.name().starts_with("connection.") == rng.chance(80);
    let place = if on_zero {
        ChannelRef {
            channel: 0,
            ..place
        }
    } else {
        place
    };
    call(place, method)
}
