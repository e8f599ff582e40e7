//! The bound that every fuzz target asserts, and a broker that accepts every request of a session.

use std::fmt::Debug;

use bytes::BytesMut;
use leveret_base::ConsumerId;
use leveret_client::{ChannelAnswer, ChannelRequest};
use leveret_transport::{ProtocolSession, SessionRequest};

/// The memory that one byte of input may take. The worst case is a small map, which is a B-tree node of 600 bytes, in several copies.
const PEAK_BYTES_PER_BYTE: u64 = 512;
/// The memory that any input may take.
const PEAK_BYTES_BASE: u64 = 256 * 1024;
/// The sum of all allocations is a measure of work that needs no clock. It may be this multiple of the bound on memory.
const TOTAL_PER_PEAK: u64 = 32;

/// Runs `decode`, and checks that its memory and its allocations are in proportion to the input.
///
/// # Panics
/// If they are not.
pub fn assert_bounded(input: &[u8], decode: impl FnOnce()) {
    assert_bounded_with(input, 0, decode);
}

/// Like [`assert_bounded`], for a decoder that a stated limit allows `extra_bytes` more.
///
/// # Panics
/// If it exceeds the bound.
pub fn assert_bounded_with(input: &[u8], extra_bytes: u64, decode: impl FnOnce()) {
    let (length, used) = (input.len() as u64, allocation_counter::measure(decode));
    let peak_max = PEAK_BYTES_BASE + PEAK_BYTES_PER_BYTE * length + extra_bytes;
    assert!(
        used.bytes_max <= peak_max && used.bytes_total <= TOTAL_PER_PEAK * peak_max,
        "{length} bytes of input may take {peak_max} bytes of memory: {used:?}"
    );
}

/// Checks that `decode` gives the same result whether the input arrives at once or byte by byte, and stays within the bound.
///
/// # Panics
/// If it does not.
pub fn assert_same_in_parts<T: Debug + PartialEq>(input: &[u8], decode: impl Fn(usize) -> T) {
    assert_bounded(input, || assert_eq!(decode(input.len().max(1)), decode(1)));
}

/// Passes bytes to a session, as the connection loop does. Every login and request succeeds, and `run_task` provides the tasks' results.
pub fn serve<S: ProtocolSession>(
    session: &mut S,
    bytes: &[u8],
    run_task: fn(S::Task) -> S::TaskResult,
) {
    let (mut input, mut consumers) = (BytesMut::from(bytes), 0);
    loop {
        session.io().budget.renew();
        while let Some(request) = session.poll_request(&mut input) {
            match request {
                SessionRequest::Login(_) | SessionRequest::Open(_) => session.logged_in(Ok(())),
                SessionRequest::Authenticate(_) => session.authenticated(Some(&Default::default())),
                SessionRequest::Renew(_) => session.renewed(Ok(())),
                SessionRequest::Release => session.released(),
                SessionRequest::Seek(..) => {}
                SessionRequest::Task(task) => session.task_done(run_task(task)),
                SessionRequest::Publish(channel, publish) => {
                    if let Some(number) = publish.confirm {
                        session.confirm(channel, number..=number);
                    }
                }
                SessionRequest::Commit(channel, ..) => {
                    session.answer_channel(channel, ChannelAnswer::Done)
                }
                SessionRequest::ContinueRun(..) => {
                    session.continue_run(&mut input, &mut |_, _| true)
                }
                SessionRequest::Channel(channel, request) => {
                    if let Some(answer) = answer(request, &mut consumers) {
                        session.answer_channel(channel, answer);
                    }
                }
            }
        }
        session.flush_output();
        session.io().output.take(usize::MAX);
        if !session.io().budget.has_deferred_work() {
            return;
        }
    }
}

fn answer(request: ChannelRequest, consumers: &mut u64) -> Option<ChannelAnswer> {
    Some(match request {
        ChannelRequest::Settle(_)
        | ChannelRequest::Annotate(..)
        | ChannelRequest::SetCredit { .. } => return None,
        ChannelRequest::Consume(consume) => {
            *consumers += 1;
            ChannelAnswer::Consuming {
                consumer: ConsumerId(*consumers),
                tag: consume.tag,
                no_ack: consume.no_ack,
                token: None,
            }
        }
        ChannelRequest::DeclareQueue(declaration) => ChannelAnswer::QueueDeclared {
            queue: declaration.queue,
            messages: 0,
            consumers: 0,
        },
        _ => ChannelAnswer::Done,
    })
}
