//! One connection with one channel over a blocking socket.

use std::io;
use std::time::Duration;

use crate::options::Options;
use crate::socket::Socket;
use crate::wire::{ArgReader, Frame, FrameWriter, HEARTBEAT, METHOD, frame, method_id};

pub const CHANNEL: u16 = 1;
const READ_BYTES: usize = 256 * 1024;

/// An error that ends a run early.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("socket: {0}")]
    Io(#[from] io::Error),
    #[error("the broker closed the {what}: {code} {text}")]
    Closed {
        what: &'static str,
        code: u16,
        text: String,
    },
    #[error("the server responded with {0}: {1}")]
    Response(u16, String),
    #[error("the broker sent {0:?} instead of the expected method")]
    Unexpected((u16, u16)),
}

/// A blocking AMQP connection with one channel.
pub struct Connection {
    pub socket: Socket,
    pub out: FrameWriter,
    pub frame_max: usize,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl Connection {
    /// Connects, logs in and opens a channel.
    pub fn open(options: &Options) -> Result<Self, Error> {
        let socket = Socket::connect(options)?;
        let mut this = Self {
            socket,
            out: FrameWriter::default(),
            frame_max: 131_072,
            buffer: vec![0; READ_BYTES],
            start: 0,
            end: 0,
        };
        this.socket.write_all(b"AMQP\0\0\x09\x01")?;
        this.wait((10, 10), |_| ())?;
        let login = format!("\0{}\0{}", options.user, options.pass);
        this.out.method(0, 10, 11, |out| {
            out.table(|_| ());
            out.short("PLAIN");
            out.long(login.as_bytes());
            out.short("en_US");
        });
        let (channels, frame_max) = this.wait((10, 30), |mut args| (args.u16(), args.u32()))?;
        this.frame_max = if frame_max == 0 {
            131_072
        } else {
            frame_max as usize
        };
        this.out.method(0, 10, 31, |out| {
            out.u16(channels);
            out.u32(frame_max);
            out.u16(0);
        });
        this.out.method(0, 10, 40, |out| {
            out.short(&options.vhost);
            out.short("");
            out.u8(0);
        });
        this.wait((10, 41), |_| ())?;
        this.out.method(CHANNEL, 20, 10, |out| out.short(""));
        this.wait((20, 11), |_| ())?;
        Ok(this)
    }

    /// Wraps the socket of an already open connection, for reading.
    pub fn from_socket(socket: Socket, timeout: Duration) -> Result<Self, Error> {
        socket.set_read_timeout(timeout)?;
        let buffer = vec![0; READ_BYTES];
        Ok(Self {
            socket,
            out: FrameWriter::default(),
            frame_max: 131_072,
            buffer,
            start: 0,
            end: 0,
        })
    }

    /// Sends the buffered output.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.socket.write_all(&self.out.0)?;
        self.out.0.clear();
        Ok(())
    }

    /// Sends an acknowledgement.
    pub fn ack(&mut self, tag: u64, multiple: bool) -> Result<(), Error> {
        self.out.method(CHANNEL, 60, 80, |out| {
            out.u64(tag);
            out.u8(multiple.into());
        });
        self.flush()
    }

    /// Flushes, waits for the `wanted` method, and parses its arguments with `read`.
    pub fn wait<T>(
        &mut self,
        wanted: (u16, u16),
        read: impl FnOnce(ArgReader<'_>) -> T,
    ) -> Result<T, Error> {
        self.flush()?;
        loop {
            let mut found = None;
            let used = match frame(&self.buffer[self.start..self.end]) {
                None => 0,
                Some((frame, used)) => {
                    if let Some(error) = close_error(&frame) {
                        return Err(error);
                    }
                    if frame.kind == METHOD {
                        if method_id(frame.payload) != wanted {
                            return Err(Error::Unexpected(method_id(frame.payload)));
                        }
                        found = Some((self.start, self.start + used));
                    }
                    used
                }
            };
            self.start += used;
            if let Some((from, to)) = found
                && let Some((frame, _)) = frame(&self.buffer[from..to])
            {
                return Ok(read(ArgReader::of(frame.payload)));
            }
            if used == 0 && self.fill()? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    /// Reads once from the socket; 0 if the broker closed it.
    fn fill(&mut self) -> Result<usize, Error> {
        self.buffer.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
        if self.end == self.buffer.len() {
            self.buffer.resize(self.buffer.len() * 2, 0);
        }
        let read = self.socket.read(&mut self.buffer[self.end..])?;
        self.end += read;
        Ok(read)
    }

    /// Passes every complete frame to `on_frame`, after one read if none is buffered. Returns `Ok(false)` if the read timed out.
    pub fn pump(&mut self, mut on_frame: impl FnMut(Frame<'_>)) -> Result<bool, Error> {
        // Frames that arrived together with an earlier reply are already in the buffer.
        let has_frame = frame(&self.buffer[self.start..self.end]).is_some();
        match if has_frame { Ok(1) } else { self.fill() } {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Ok(_) => {}
            Err(Error::Io(error))
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) =>
            {
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        while let Some((frame, used)) = frame(&self.buffer[self.start..self.end]) {
            if let Some(error) = close_error(&frame) {
                return Err(error);
            }
            if frame.kind != HEARTBEAT {
                on_frame(frame);
            }
            self.start += used;
        }
        Ok(true)
    }
}

fn close_error(frame: &Frame<'_>) -> Option<Error> {
    if frame.kind != METHOD {
        return None;
    }
    let what = match method_id(frame.payload) {
        (10, 50) => "connection",
        (20, 40) => "channel",
        _ => return None,
    };
    let mut args = ArgReader::of(frame.payload);
    let code = args.u16();
    let text = String::from_utf8_lossy(args.short()).into_owned();
    Some(Error::Closed { what, code, text })
}
