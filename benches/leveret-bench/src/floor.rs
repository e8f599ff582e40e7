//! The floor: a server that makes only the system calls that any durable broker needs for a load, and keeps almost no state.
//!
//! It is not a broker. It has one queue, understands only the load generators, and never reads its log. One thread reads every ready
//! socket, makes the new messages durable with one direct write to a preallocated file, and then writes confirms and deliveries.
//! Acknowledgements are not stored. Its CPU time per message is therefore close to the kernel's own cost.
//!
//! With followers, it sends each write to them too, and waits for them. All clients use the leader, so no command is forwarded.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

use crate::wire::{ArgReader, BODY, Frame, FrameWriter, HEADER, METHOD, frame, method_id};

const BLOCK: usize = 4096;
const LOG_BYTES: usize = 64 * 1024 * 1024;
const READ_BYTES: usize = 512 * 1024;
const FRAME_MAX: u32 = 131_072;
/// Publishers are not limited, so the oldest messages are dropped beyond this many.
const QUEUE_MAX: usize = 2_000_000;
const READY: &str = "Server startup complete";
const LISTENER: Token = Token(usize::MAX);

#[cfg(target_os = "linux")]
const WRITE_FLAGS: i32 = libc::O_DIRECT | libc::O_DSYNC;
#[cfg(not(target_os = "linux"))]
const WRITE_FLAGS: i32 = libc::O_DSYNC;

/// A file that is overwritten in a circle.
struct Log {
    file: File,
    memory: Vec<u8>,
    /// The start of the block-aligned part of `memory`.
    start: usize,
    pending: usize,
    offset: usize,
    followers: Vec<std::net::TcpStream>,
}

impl Log {
    fn create(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create_new(true)
            .custom_flags(WRITE_FLAGS)
            .open(path)?;
        let memory = vec![0; LOG_BYTES / 4 + BLOCK];
        let start = memory.as_ptr().align_offset(BLOCK);
        let mut log = Self {
            file,
            memory,
            start,
            pending: 0,
            offset: 0,
            followers: Vec::new(),
        };
        for _ in 0..4 {
            log.pending = LOG_BYTES / 4;
            log.commit()?;
        }
        Ok(log)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.pending + bytes.len() > LOG_BYTES / 4 {
            self.commit()?;
        }
        self.memory[self.start + self.pending..][..bytes.len()].copy_from_slice(bytes);
        self.pending += bytes.len();
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        if self.pending == 0 {
            return Ok(());
        }
        let (size, bytes) = (
            self.pending.to_le_bytes(),
            &self.memory[self.start..][..self.pending],
        );
        for follower in &mut self.followers {
            let sent = follower.write_vectored(&[IoSlice::new(&size), IoSlice::new(bytes)])?;
            follower.write_all(&size[sent.min(size.len())..])?;
            follower.write_all(&bytes[sent.saturating_sub(size.len())..])?;
        }
        let length = std::mem::take(&mut self.pending).next_multiple_of(BLOCK);
        if self.offset + length > LOG_BYTES {
            self.offset = 0;
        }
        self.file
            .write_all_at(&self.memory[self.start..][..length], self.offset as u64)?;
        self.offset += length;
        self.followers
            .iter_mut()
            .try_for_each(|follower| follower.read_exact(&mut [0]))
    }
}

struct Client {
    socket: TcpStream,
    input: Vec<u8>,
    filled: usize,
    is_greeted: bool,
    /// The channel that it has used last.
    channel: u16,
    out: FrameWriter,
    /// The bytes of `out` that have been sent.
    sent: usize,
    /// The content frames of the message that is arriving, and the body bytes that it still lacks.
    message: Vec<u8>,
    missing: u64,
    published: u64,
    /// `None` without publisher confirms.
    confirmed: Option<u64>,
    prefetch: u64,
    is_consumer: bool,
    delivered: u64,
    acknowledged: u64,
}

struct Server {
    log: Log,
    /// Each message is its content frames, as they arrived.
    queue: VecDeque<Vec<u8>>,
    /// The buffers of delivered messages, for reuse.
    spare: Vec<Vec<u8>>,
}

impl Client {
    fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            input: vec![0; READ_BYTES],
            filled: 0,
            is_greeted: false,
            channel: 0,
            out: FrameWriter::default(),
            sent: 0,
            message: Vec::new(),
            missing: 0,
            published: 0,
            confirmed: None,
            prefetch: u64::MAX,
            is_consumer: false,
            delivered: 0,
            acknowledged: 0,
        }
    }

    /// Reads and handles all that the socket holds. Returns false if the client has left.
    fn read(&mut self, server: &mut Server) -> io::Result<bool> {
        loop {
            let count = match self.socket.read(&mut self.input[self.filled..]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Ok(0) | Err(_) => return Ok(false),
                Ok(count) => count,
            };
            let (mut input, end, mut at) =
                (std::mem::take(&mut self.input), self.filled + count, 0);
            if !std::mem::replace(&mut self.is_greeted, true) {
                self.out.method(0, 10, 10, |out| {
                    out.u16(9);
                    out.table(|table| {
                        table.short("version");
                        table.u8(b'S');
                        table.long(b"4.0.0");
                    });
                    out.long(b"PLAIN");
                    out.long(b"en_US");
                });
                at = end;
            }
            while let Some((frame, length)) = frame(&input[at..end]) {
                self.handle(&frame, &input[at..at + length], server)?;
                at += length;
            }
            input.copy_within(at..end, 0);
            (self.input, self.filled) = (input, end - at);
            if end < READ_BYTES {
                return Ok(true);
            }
        }
    }

    fn handle(&mut self, frame: &Frame<'_>, bytes: &[u8], server: &mut Server) -> io::Result<()> {
        match frame.kind {
            METHOD => {
                self.channel = u16::from_be_bytes([bytes[1], bytes[2]]);
                self.handle_method(frame.payload, server);
            }
            HEADER => self.missing = ArgReader::of(frame.payload).u64(),
            BODY => self.missing -= frame.payload.len() as u64,
            _ => {}
        }
        if matches!(frame.kind, HEADER | BODY) {
            self.message.extend_from_slice(bytes);
            if self.missing == 0 {
                server.log.append(&self.message)?;
                let message =
                    std::mem::replace(&mut self.message, server.spare.pop().unwrap_or_default());
                server.queue.push_back(message);
                if server.queue.len() > QUEUE_MAX {
                    server.queue.pop_front();
                }
                self.published += 1;
            }
        }
        Ok(())
    }

    fn handle_method(&mut self, payload: &[u8], server: &mut Server) {
        let mut args = ArgReader::of(payload);
        let (class, method) = method_id(payload);
        match (class, method) {
            (10, 11) => {
                return self.out.method(0, 10, 30, |out| {
                    out.u16(0);
                    out.u32(FRAME_MAX);
                    out.u16(0);
                });
            }
            (10, 31) | (60, 40) => return,
            (60, 80) => return self.acknowledged = args.u64(),
            (60, 70) if server.queue.is_empty() => {
                return self.out.method(self.channel, 60, 72, empty_fields);
            }
            (60, 70) => return self.deliver(71, server),
            (50, 10) => {
                return self.out.method(self.channel, 50, 11, |out| {
                    out.short("floor");
                    out.u32(server.queue.len() as u32);
                    out.u32(0);
                });
            }
            (50, 30 | 40) => server.queue.clear(),
            (60, 10) => {
                args.u32();
                self.prefetch = Some(args.u16().into())
                    .filter(|prefetch| *prefetch > 0)
                    .unwrap_or(u64::MAX);
            }
            (60, 20) => self.is_consumer = true,
            (85, 10) => self.confirmed = Some(0),
            _ => {}
        }
        self.out
            .method(self.channel, class, method + 1, empty_fields);
    }

    /// Sends the queue's first message in a `basic.deliver` (60) or a `basic.get-ok` (71).
    fn deliver(&mut self, method: u16, server: &mut Server) {
        let Some(mut message) = server.queue.pop_front() else {
            return;
        };
        self.delivered += 1;
        self.out.method(self.channel, 60, method, |out| {
            if method == 60 {
                out.short("");
            }
            out.u64(self.delivered);
            empty_fields(out);
        });
        let mut at = 0;
        while let Some((_, length)) = frame(&message[at..]) {
            message[at + 1..at + 3].copy_from_slice(&self.channel.to_be_bytes());
            at += length;
        }
        self.out.0.append(&mut message);
        server.spare.push(message);
    }

    fn has_credit(&self) -> bool {
        self.is_consumer && self.delivered - self.acknowledged < self.prefetch
    }

    fn write(&mut self) {
        if let Some(confirmed) = self
            .confirmed
            .as_mut()
            .filter(|confirmed| **confirmed < self.published)
        {
            *confirmed = self.published;
            self.out.method(self.channel, 60, 80, |out| {
                out.u64(self.published);
                out.u8(1);
            });
        }
        if self.sent < self.out.0.len() {
            // A broken socket is noticed by the next read.
            self.sent += self.socket.write(&self.out.0[self.sent..]).unwrap_or(0);
        }
        if self.sent == self.out.0.len() {
            self.out.0.clear();
            self.sent = 0;
        }
    }
}

/// Ends a method with enough zeros for its remaining fields.
fn empty_fields(out: &mut FrameWriter) {
    out.u64(0);
}

/// Stores the writes of one leader.
pub fn follow(address: SocketAddr, log: &Path) -> io::Result<()> {
    let (mut log, listener) = (Log::create(log)?, std::net::TcpListener::bind(address)?);
    eprintln!("{READY}");
    let (mut leader, mut size) = (
        BufReader::new(listener.accept()?.0),
        [0; size_of::<usize>()],
    );
    leader.get_ref().set_nodelay(true)?;
    loop {
        leader.read_exact(&mut size)?;
        log.pending = usize::from_le_bytes(size);
        leader.read_exact(&mut log.memory[log.start..][..log.pending])?;
        log.commit()?;
        leader.get_mut().write_all(&[0])?;
    }
}

/// Serves clients until the process is killed. `log` is the path of a new file.
pub fn serve(address: SocketAddr, log: &Path, followers: &[SocketAddr]) -> io::Result<()> {
    let mut server = Server {
        log: Log::create(log)?,
        queue: VecDeque::new(),
        spare: Vec::new(),
    };
    for address in followers {
        let follower = std::net::TcpStream::connect(address)?;
        follower.set_nodelay(true)?;
        server.log.followers.push(follower);
    }
    let (mut poll, mut events) = (Poll::new()?, Events::with_capacity(1024));
    let mut listener = TcpListener::bind(address)?;
    poll.registry()
        .register(&mut listener, LISTENER, Interest::READABLE)?;
    eprintln!("{READY}");
    let mut clients: Vec<Option<Client>> = Vec::new();
    loop {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            polled => polled?,
        }
        for event in &events {
            if event.token() == LISTENER {
                while let Ok((mut socket, _)) = listener.accept() {
                    socket.set_nodelay(true)?;
                    let index = clients
                        .iter()
                        .position(Option::is_none)
                        .unwrap_or(clients.len());
                    clients.resize_with(clients.len().max(index + 1), || None);
                    poll.registry().register(
                        &mut socket,
                        Token(index),
                        Interest::READABLE | Interest::WRITABLE,
                    )?;
                    clients[index] = Some(Client::new(socket));
                }
            } else if let Some(client) = &mut clients[event.token().0]
                && event.is_readable()
                && (!client.read(&mut server)? || event.is_read_closed())
            {
                clients[event.token().0] = None;
            }
        }
        server.log.commit()?;
        for client in clients.iter_mut().flatten() {
            while client.has_credit() && !server.queue.is_empty() {
                client.deliver(60, &mut server);
            }
            client.write();
        }
    }
}
