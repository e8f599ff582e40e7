//! Publishers and subscribers for MQTT 3.1.1 and STOMP 1.2. They are tasks rather than threads, because there may be thousands.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::connection::Error;
use crate::options::Options;
use crate::run::{Consumed, POLL_INTERVAL, Shared, histogram};

const SETUP_TIMEOUT: Duration = Duration::from_secs(300);
const READ_BYTES: usize = 32 * 1024;

/// A packet or frame from the broker.
enum Incoming<'a> {
    /// CONNACK, SUBACK, PUBACK, CONNECTED or RECEIPT.
    Accepted,
    /// A message's payload, and the identifier that acknowledges it.
    Message(&'a [u8], &'a [u8]),
}

pub struct Client {
    socket: TcpStream,
    options: Arc<Options>,
    input: Vec<u8>,
    output: Vec<u8>,
}

fn put_packet(out: &mut Vec<u8>, first: u8, parts: &[&[u8]]) {
    out.push(first);
    let mut length: usize = parts.iter().map(|part| part.len()).sum();
    loop {
        out.push(length.to_le_bytes()[0] & 127 | if length > 127 { 128 } else { 0 });
        length >>= 7;
        if length == 0 {
            return parts.iter().for_each(|part| out.extend_from_slice(part));
        }
    }
}

fn mqtt_text(text: &str) -> Vec<u8> {
    [
        &u16::try_from(text.len()).unwrap_or(u16::MAX).to_be_bytes(),
        text.as_bytes(),
    ]
    .concat()
}

fn refusal(bytes: &[u8]) -> Error {
    Error::Response(0, bytes[..bytes.len().min(300)].escape_ascii().to_string())
}

/// Returns the first packet and its length, if it is complete.
fn parse_mqtt(input: &[u8]) -> Option<Result<(Incoming<'_>, usize), Error>> {
    let digits = input.get(1..)?.iter().position(|byte| byte & 128 == 0)? + 1;
    let length = input[1..=digits]
        .iter()
        .rev()
        .fold(0, |length, byte| length << 7 | usize::from(byte & 127));
    let body = input[1 + digits..].get(..length)?;
    let packet = match (input[0] >> 4, body) {
        (2, [_, 0]) | (9, [_, _, 0 | 1]) | (4, _) => Incoming::Accepted,
        (3, [high, low, rest @ ..]) => {
            let (id, payload) = rest[usize::from(u16::from_be_bytes([*high, *low]))..]
                .split_at(usize::from(input[0] & 2));
            Incoming::Message(payload, id)
        }
        _ => return Some(Err(refusal(input))),
    };
    Some(Ok((packet, 1 + digits + length)))
}

/// Returns the first frame and its length, if it is complete.
fn parse_stomp(input: &[u8]) -> Option<Result<(Incoming<'_>, usize), Error>> {
    let start = input.iter().position(|byte| *byte != b'\n')?;
    let body_at = start + memchr::memmem::find(&input[start..], b"\n\n")? + 2;
    let head = &input[start..body_at];
    let header = |name: &[u8]| {
        head.split(|byte| *byte == b'\n')
            .find_map(|line| line.strip_prefix(name))
    };
    let length = header(b"content-length:")
        .and_then(|text| std::str::from_utf8(text).ok()?.parse().ok())
        .unwrap_or(0);
    input.get(body_at + length)?;
    let frame = match head[0] {
        b'C' | b'R' => Incoming::Accepted,
        b'M' => Incoming::Message(
            &input[body_at..][..length],
            header(b"ack:").unwrap_or_default(),
        ),
        _ => return Some(Err(refusal(input))),
    };
    Some(Ok((frame, body_at + length + 1)))
}

impl Client {
    async fn connect(options: Arc<Options>, id: String, is_clean: bool) -> Result<Self, Error> {
        let socket = TcpStream::connect((options.host.as_str(), options.port)).await?;
        socket.set_nodelay(true)?;
        let (
            mut output,
            Options {
                user, pass, vhost, ..
            },
        ) = (Vec::new(), &*options);
        if options.stomp {
            write!(
                output,
                "CONNECT\naccept-version:1.2\nhost:{vhost}\nlogin:{user}\npasscode:{pass}\n\n\0"
            )?;
        } else {
            let id = mqtt_text(&format!("{}{id}", options.queue_prefix));
            put_packet(
                &mut output,
                0x10,
                &[
                    b"\0\x04MQTT\x04",
                    &[0xc0 | u8::from(is_clean) << 1, 0, 0],
                    &id,
                    &mqtt_text(user),
                    &mqtt_text(pass),
                ],
            );
        }
        let mut client = Self {
            socket,
            options,
            input: Vec::new(),
            output,
        };
        client.request().await?;
        Ok(client)
    }

    async fn subscribe(options: Arc<Options>, id: String, topic: String) -> Result<Self, Error> {
        let mut client = Self::connect(Arc::clone(&options), id, options.transient).await?;
        match options.mqtt {
            Some(qos) => put_packet(
                &mut client.output,
                0x82,
                &[&[0, 1], &mqtt_text(&topic), &[qos]],
            ),
            None => {
                let (prefetch, kind) = (options.prefetch, &options.queue_type);
                let headers = format!(
                    "ack:client\nprefetch-count:{prefetch}\nx-queue-type:{kind}\nreceipt:0"
                );
                write!(
                    client.output,
                    "SUBSCRIBE\nid:0\ndestination:/queue/{topic}\n{headers}\n\n\0"
                )?;
            }
        }
        client.request().await?;
        Ok(client)
    }

    /// Sends the output, and waits until the broker accepts it.
    async fn request(&mut self) -> Result<(), Error> {
        let mut is_accepted = false;
        while !is_accepted {
            self.exchange(256, |incoming, _| {
                is_accepted |= matches!(incoming, Incoming::Accepted)
            })
            .await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Sends the output, reads once, and passes each complete packet to `handle`.
    async fn exchange(
        &mut self,
        read_bytes: usize,
        mut handle: impl FnMut(Incoming<'_>, &mut Vec<u8>),
    ) -> Result<(), Error> {
        self.flush().await?;
        self.input.reserve(read_bytes);
        if self.socket.read_buf(&mut self.input).await? == 0 {
            return Err(Error::Io(io::ErrorKind::UnexpectedEof.into()));
        }
        let (mut used, parse) = (
            0,
            if self.options.stomp {
                parse_stomp
            } else {
                parse_mqtt
            },
        );
        while let Some(parsed) = parse(&self.input[used..]) {
            let (incoming, length) = parsed?;
            handle(incoming, &mut self.output);
            used += length;
        }
        self.input.drain(..used);
        Ok(())
    }

    async fn consume(
        mut self,
        shared: Arc<Shared>,
        latency: Arc<std::sync::Mutex<Histogram<u64>>>,
    ) -> Result<(), Error> {
        let (is_stomp, ack_every, mut count) =
            (self.options.stomp, self.options.ack_every.max(1), 0);
        loop {
            self.exchange(READ_BYTES, |incoming, out| {
                let Incoming::Message(payload, id) = incoming else {
                    return;
                };
                count += 1;
                shared.consumed.fetch_add(1, Relaxed);
                if let (Some(sent), true, Ok(mut latency)) = (
                    payload.first_chunk(),
                    shared.measuring.load(Relaxed),
                    latency.lock(),
                ) {
                    latency.saturating_record(
                        shared
                            .now_us()
                            .saturating_sub(u64::from_be_bytes(*sent))
                            .max(1),
                    );
                }
                if is_stomp && count % ack_every == 0 {
                    out.extend([b"ACK\nid:", id, b"\n\n\0"].concat());
                } else if !is_stomp && !id.is_empty() {
                    put_packet(out, 0x40, &[id]);
                }
            })
            .await?;
        }
    }

    async fn publish(mut self, shared: Arc<Shared>, number: u32) -> Result<Histogram<u64>, Error> {
        let options = Arc::clone(&self.options);
        let (queue, mut body) = (
            options.queue(number),
            vec![b'x'; options.largest_size().max(8)],
        );
        let head = format!(
            "SEND\ndestination:/amq/queue/{queue}\npersistent:{}",
            !options.transient
        );
        let (topic, start, mut sent) = (mqtt_text(&queue), Instant::now(), 0_u64);
        let (mut latency, mut unconfirmed) = (histogram(), VecDeque::new());
        while !shared.stopped() {
            if options.rate > 0 {
                sleep_until(start + Duration::from_secs_f64(sent as f64 / options.rate as f64))
                    .await;
            }
            let room = options.confirm.saturating_sub(unconfirmed.len() as u64);
            for _ in 0..if options.rate > 0 { room.min(1) } else { room } {
                let now = shared.now_us();
                body[..8].copy_from_slice(&now.to_be_bytes());
                sent += 1;
                let body = &body[..options.body_size(number, sent).max(8)];
                match options.mqtt {
                    Some(0) => put_packet(&mut self.output, 0x30, &[&topic, body]),
                    Some(_) => put_packet(
                        &mut self.output,
                        0x32,
                        &[&topic, &(sent % 65_535 + 1).to_be_bytes()[6..], body],
                    ),
                    None => {
                        write!(
                            self.output,
                            "{head}\ncontent-length:{}\nreceipt:{sent}\n\n",
                            body.len()
                        )?;
                        self.output.extend_from_slice(body);
                        self.output.push(0);
                    }
                }
                unconfirmed.extend((options.mqtt != Some(0)).then_some(now));
                shared.published.fetch_add(1, Relaxed);
            }
            self.flush().await?;
            if unconfirmed.is_empty() {
                continue;
            }
            let confirm = |_: Incoming<'_>, _: &mut Vec<u8>| {
                shared.confirmed.fetch_add(1, Relaxed);
                if let Some(sent_at) = unconfirmed
                    .pop_front()
                    .filter(|_| shared.measuring.load(Relaxed))
                {
                    latency.saturating_record(shared.now_us().saturating_sub(sent_at).max(1));
                }
            };
            timeout(SETUP_TIMEOUT, self.exchange(READ_BYTES, confirm))
                .await
                .map_err(io::Error::from)??;
        }
        Ok(latency)
    }
}

async fn join_all<T: 'static>(mut tasks: JoinSet<Result<T, Error>>) -> Result<Vec<T>, Error> {
    let mut results = Vec::new();
    while let Some(result) = timeout(SETUP_TIMEOUT, tasks.join_next())
        .await
        .map_err(io::Error::from)?
    {
        results.push(result.map_err(io::Error::other)??);
    }
    Ok(results)
}

/// Connects all subscribers at once. Idle ones each get a topic of their own.
pub async fn subscribe(options: Options, is_idle: bool) -> Result<Vec<Client>, Error> {
    let (options, mut tasks) = (Arc::new(options), JoinSet::new());
    for number in 0..if is_idle {
        options.idle
    } else {
        options.consumers
    } {
        let id = format!("{}{number}", if is_idle { "idle" } else { "subscriber" });
        let topic = if is_idle {
            id.clone()
        } else {
            options.queue(number)
        };
        tasks.spawn(Client::subscribe(Arc::clone(&options), id, topic));
    }
    join_all(tasks).await
}

/// Runs the subscribers until the run stops.
pub async fn consume(clients: Vec<Client>, shared: Arc<Shared>) -> Result<Consumed, Error> {
    let (latency, mut tasks) = (Arc::new(std::sync::Mutex::new(histogram())), JoinSet::new());
    for client in clients {
        tasks.spawn(client.consume(Arc::clone(&shared), Arc::clone(&latency)));
    }
    while !shared.stopped() {
        tokio::time::sleep(POLL_INTERVAL).await;
        tasks
            .try_join_next()
            .transpose()
            .map_err(io::Error::other)?
            .transpose()?;
    }
    let latency = latency
        .lock()
        .map_or_else(|_| histogram(), |latency| latency.clone());
    Ok(Consumed {
        latency,
        out_of_order: 0,
        duplicates: 0,
        gaps: 0,
    })
}

/// Runs all publishers until the run stops. Returns the confirm latencies.
pub async fn publish(options: Options, shared: Arc<Shared>) -> Result<Histogram<u64>, Error> {
    let (options, mut tasks) = (Arc::new(options), JoinSet::new());
    for number in 0..options.publishers {
        let (client, shared) = (
            Client::connect(Arc::clone(&options), format!("publisher{number}"), true),
            Arc::clone(&shared),
        );
        tasks.spawn(async move { client.await?.publish(shared, number).await });
    }
    let mut latency = histogram();
    join_all(tasks)
        .await?
        .iter()
        .for_each(|one| crate::add(&mut latency, one));
    Ok(latency)
}

/// Discards the persistent MQTT sessions of the subscribers.
pub async fn delete_sessions(options: Options) -> Result<(), Error> {
    let options = Arc::new(options);
    for number in (0..options.consumers).filter(|_| options.mqtt.is_some() && !options.transient) {
        Client::connect(Arc::clone(&options), format!("subscriber{number}"), true).await?;
    }
    Ok(())
}
