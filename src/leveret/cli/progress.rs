//! Reports the progress of a long copy on standard error. A short one prints nothing.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// The pause between two lines doubles, from the first of these to the second.
const INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// The bytes that have been copied.
pub(super) struct Progress {
    verb: &'static str,
    total: Option<u64>,
    pub bytes: u64,
    began_at: Instant,
    next_line_after: Duration,
}

impl Progress {
    /// Each line begins with `verb`.
    pub fn new(verb: &'static str, total: Option<u64>) -> Self {
        Self {
            verb,
            total,
            bytes: 0,
            began_at: Instant::now(),
            next_line_after: INTERVALS.0,
        }
    }

    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if let Some(line) = self.due_line(self.began_at.elapsed()) {
            // A closed terminal must not end the copy.
            drop(writeln!(io::stderr(), "{line}"));
        }
    }

    fn due_line(&mut self, elapsed: Duration) -> Option<String> {
        if elapsed < self.next_line_after {
            return None;
        }
        self.next_line_after = elapsed + elapsed.min(INTERVALS.1);
        let (verb, done) = (self.verb, self.bytes >> 20);
        let rate = done as f64 / elapsed.as_secs_f64();
        let share = self
            .total
            .filter(|total| *total > 0)
            .map(|total| format!(" of {} MiB ({} %)", total >> 20, self.bytes * 100 / total));
        let share = share.unwrap_or_default();
        Some(format!("{verb} {done} MiB{share}, at {rate:.0} MiB/s"))
    }
}

/// A reader that reports its progress.
pub(super) struct ProgressReader<R>(pub R, pub Progress);

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1.add(*count))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn lines_become_rarer_and_name_the_share() {
        let mut progress = Progress::new("restored", Some(400 << 20));
        progress.bytes = 100 << 20;
        let lines =
            (0..100).filter_map(|at| Some((at, progress.due_line(Duration::from_secs(at))?)));
        let (times, lines): (Vec<_>, Vec<_>) = lines.unzip();
        assert_eq!(times, [1, 2, 4, 8, 16, 32, 62, 92]);
        assert_eq!(lines[1], "restored 100 MiB of 400 MiB (25 %), at 50 MiB/s");
    }
}
