//! CPU seconds and memory of processes, from /proc.

/// The system's clock ticks per second, as Linux shows them to every program.
const TICKS_PER_SECOND: f64 = 100.0;

/// User and system time of these processes, in seconds; a process that is gone counts as 0.
pub fn process_seconds(pids: &[u32]) -> f64 {
    sum_seconds(pids, |[user, system]| user + system)
}

/// System time of these processes, in seconds.
pub fn kernel_seconds(pids: &[u32]) -> f64 {
    sum_seconds(pids, |[_, system]| system)
}

fn sum_seconds(pids: &[u32], select: fn([f64; 2]) -> f64) -> f64 {
    let times = pids
        .iter()
        .filter_map(|pid| ticks(&format!("/proc/{pid}/stat")));
    times.map(select).sum::<f64>() / TICKS_PER_SECOND
}

/// The context switches of the threads that these processes have now, voluntary or not.
pub fn context_switches(pids: &[u32]) -> u64 {
    let threads = pids
        .iter()
        .filter_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).ok())
        .flatten();
    let statuses = threads
        .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok());
    let switches = |status: String| -> u64 {
        let counts = status
            .lines()
            .filter_map(|line| line.split_once("ctxt_switches:"));
        counts
            .filter_map(|(_, count)| count.trim().parse::<u64>().ok())
            .sum()
    };
    statuses.map(switches).sum()
}

/// User and system time of this process, in seconds.
pub fn own_seconds() -> f64 {
    process_seconds(&[std::process::id()])
}

/// Steal time in seconds, summed over all cores: the time for which the hypervisor did not run them.
pub fn steal_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = stat
        .split_whitespace()
        .nth(8)
        .and_then(|ticks| ticks.parse().ok());
    ticks.unwrap_or(0.0) / TICKS_PER_SECOND
}

/// Returns fields 14 and 15 (`utime` and `stime`), counting from the parenthesis that ends the command name.
fn ticks(path: &str) -> Option<[f64; 2]> {
    let stat = std::fs::read_to_string(path).ok()?;
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some([user, system])
}

/// Resident memory of these processes, MB.
pub fn resident_mb(pids: &[u32]) -> f64 {
    let kib = |pid| -> Option<f64> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let (_, rest) = status.split_once("VmRSS:")?;
        rest.split_whitespace().next()?.parse().ok()
    };
    pids.iter().filter_map(kib).sum::<f64>() / 1024.0
}
