//! Measures the node's memory, disk and CPU use.

use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Measured resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// Resident memory, bytes.
    pub memory_bytes: u64,
    /// Free disk space, bytes.
    pub disk_free_bytes: u64,
}

/// Measures the process's CPU time between calls.
#[derive(Debug, Default)]
pub(crate) struct CpuMeter(Option<(Instant, Duration)>);

impl CpuMeter {
    /// Returns the CPU time since the last call, in percent of the cores that the process may use.
    pub fn percent(&mut self) -> u8 {
        let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        let Some((at, before)) = self.0.replace((Instant::now(), used)) else {
            return 0;
        };
        static CORES: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
            std::thread::available_parallelism().map_or(1, usize::from)
        });
        let available = at.elapsed().as_micros() * *CORES as u128;
        u8::try_from(used.saturating_sub(before).as_micros() * 100 / available.max(1))
            .map_or(100, |percent| percent.min(100))
    }
}

/// Returns the used share of a disk on which `usable` bytes are left above the alarm's limit, in percent. As in `df`, reserved blocks
/// count as neither used nor free.
pub(super) fn disk_used(data_dir: &Path, usable: u64) -> u8 {
    let used = fs4::statvfs(data_dir).map_or(0, |disk| {
        disk.total_space().saturating_sub(disk.free_space())
    });
    let used = u128::from(used);
    u8::try_from(used * 100 / (used + u128::from(usable)).max(1)).unwrap_or(100)
}

/// Measures resident memory and free disk space. A value that cannot be read raises no alarm.
#[must_use]
pub fn measure(data_dir: &Path) -> ResourceUsage {
    ResourceUsage {
        memory_bytes: resident_bytes().unwrap_or(0),
        disk_free_bytes: disk_free(data_dir),
    }
}

pub(super) fn disk_free(data_dir: &Path) -> u64 {
    fs4::available_space(data_dir).unwrap_or(u64::MAX)
}

/// Runs a program that prints one number. This replaces /proc on macOS, whose own interfaces need unsafe code.
fn number_printed_by(program: &str, arguments: &[&str]) -> Option<u64> {
    let output = std::process::Command::new(program)
        .args(arguments)
        .output()
        .ok()?;
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}

/// Returns the size of the process's resident set.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    if cfg!(target_os = "macos") {
        let pid = std::process::id().to_string();
        return number_printed_by("/bin/ps", &["-o", "rss=", "-p", &pid]).map(|kib| kib * 1024);
    }
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// Returns the memory available to the process: the host's, or its cgroup's limit if that is lower.
#[must_use]
pub fn total_memory_bytes() -> u64 {
    if cfg!(target_os = "macos")
        && let Some(bytes) = number_printed_by("/usr/sbin/sysctl", &["-n", "hw.memsize"])
    {
        return bytes;
    }
    let host = std::fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|info| {
            let line = info
                .lines()
                .find_map(|line| line.strip_prefix("MemTotal:"))?;
            line.trim()
                .strip_suffix("kB")?
                .trim()
                .parse::<u64>()
                .ok()
                .map(|kib| kib * 1024)
        });
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let host = host.unwrap_or(1 << 30);
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups).map_or(host, |limit| limit.min(host))
}

/// Returns the lowest memory limit of the process's control group and of the groups above it. `groups` is the text of `/proc/self/cgroup`.
///
/// In a container, the process's own group is mounted at `root`, whatever path the text names.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let limit = |controller: &str, file: &str| {
        let own = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let mut controllers = controllers.split(',');
            controllers.any(|one| one == controller).then_some(path)
        });
        let own = Path::new(own.unwrap_or_default().trim_start_matches('/'));
        let read = |group| std::fs::read_to_string(root.join(controller).join(group).join(file));
        let limits = own.ancestors().filter_map(|group| read(group).ok());
        limits.filter_map(|text| text.trim().parse().ok()).min()
    };
    // Version 2 has one hierarchy, whose line names no controller. Above `memory.high`, the kernel throttles the process.
    let limits = ["memory.max", "memory.high"]
        .into_iter()
        .filter_map(|file| limit("", file));
    limits
        .min()
        .or_else(|| limit("memory", "memory.limit_in_bytes"))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn memory_limit_is_the_lowest_of_the_own_control_group_and_its_parents() {
        let limit = |groups: &str, files: &[(&str, &str)]| {
            let root = tempfile::tempdir().unwrap();
            for (path, text) in files {
                let path = root.path().join(path);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, format!("{text}\n")).unwrap();
            }
            cgroup_limit(root.path(), groups)
        };
        let (slice, unit) = ("slice/memory.max", "slice/unit/memory.max");
        let version_2 = "0::/slice/unit\n";
        assert_eq!(limit(version_2, &[(slice, "max"), (unit, "70")]), Some(70));
        assert_eq!(limit(version_2, &[(slice, "50"), (unit, "70")]), Some(50));
        assert_eq!(
            limit(version_2, &[(unit, "max"), ("other/memory.max", "5")]),
            None
        );
        assert_eq!(limit(version_2, &[("memory.max", "30")]), Some(30));
        assert_eq!(limit("", &[("memory.max", "30")]), Some(30));
        let version_1 = "5:cpu,cpuacct:/other\n4:memory:/unit\n0::/\n";
        assert_eq!(
            limit(version_1, &[("memory/unit/memory.limit_in_bytes", "40")]),
            Some(40)
        );
    }
}
