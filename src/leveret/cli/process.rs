//! The server process: startup, signals, and operator commands from the control socket.
//!
//! | event | action |
//! | --- | --- |
//! | SIGTERM, SIGINT, `stop` | exits |
//! | SIGTSTP, SIGWINCH | none |
//! | SIGHUP | reloads the configuration and applies the live keys |
//! | `stop_app` | stops the broker; the process and its control socket remain |
//! | `start_app` | starts the broker again, with any pending configuration changes |
//! | `reset` | has the other nodes remove this one, then deletes its data |
//! | `force_reset` | the same, but deletes its data even if they do not |
//! | `join` | joins another node's cluster; a stopped broker does so at its next start |
//! | `log_level` | changes the log level |
//! | `rotate_logs` | rotates the log file |

use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use leveret::cluster::{LeaveReason, MembershipStatus};
use leveret::config::{Loaded, value};
use leveret::http::LogTail;
use leveret::http::control::{ControlSocket, Phase, ProcessCommand, ProcessRequest};
use leveret::node::identity::DataDirectory;
use leveret::node::systemd::Systemd;
use leveret::node::{self, Running, telemetry};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Options;
use super::pid_file::PidFile;
use crate::fail;

/// The interval at which systemd is notified that startup is still in progress.
const STARTUP_NOTIFY_INTERVAL: Duration = Duration::from_secs(10);
/// Time for control requests in progress to finish when the process exits.
const CONTROL_STOP_LIMIT: Duration = Duration::from_secs(5);

/// Time to wait for the data directory's lock, which a killed process holds until the kernel has cleaned it up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the other nodes to remove this one, including moving its replicas.
const LEAVE_LIMIT: Duration = Duration::from_secs(90);
/// The same for `force_reset`.
const FORCED_LEAVE_LIMIT: Duration = Duration::from_secs(10);
/// A service that has waited this long for its peers counts as started, because a deployment may start them only afterwards.
const FOUNDERS_WAIT: Duration = Duration::from_secs(30);
/// The interval at which relative watermarks follow the memory limit of a container or a systemd unit.
const MEMORY_LIMIT_INTERVAL: Duration = Duration::from_secs(2);
/// `EX_CONFIG`, after which the unit does not restart the service.
const NEEDS_DECISION: u8 = 78;

/// The sources of external events: signals and the control socket.
struct EventSources {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    commands: mpsc::Receiver<ProcessRequest>,
}

/// An external event that the process must handle.
enum ProcessEvent {
    Terminate,
    Reload,
    Command(ProcessRequest),
}

/// As in RabbitMQ, neither Ctrl-Z nor a terminal resize stops the broker.
const IGNORED_SIGNALS: [i32; 2] = [libc::SIGTSTP, libc::SIGWINCH];

impl EventSources {
    fn new(commands: mpsc::Receiver<ProcessRequest>) -> std::io::Result<Self> {
        for number in IGNORED_SIGNALS {
            // Registering a handler disables the signal's default action for the life of the process.
            drop(signal(SignalKind::from_raw(number))?);
        }
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            commands,
        })
    }

    async fn next_event(&mut self) -> ProcessEvent {
        tokio::select! {
            _ = self.terminate.recv() => ProcessEvent::Terminate,
            _ = self.interrupt.recv() => ProcessEvent::Terminate,
            _ = self.hangup.recv() => {
                // Reopen the log in every phase, because logrotate may have moved it.
                if let Err(error) = telemetry::rotate(true) {
                    tracing::error!(%error, "failed to reopen the log file");
                }
                ProcessEvent::Reload
            }
            command = self.commands.recv() => command.map_or(ProcessEvent::Terminate, ProcessEvent::Command),
        }
    }
}

/// Sends a command's result. The caller may have disconnected, which is ignored.
fn respond(command: ProcessRequest, result: Result<(), String>) {
    drop(command.reply.send(result));
}

/// The reason why the broker stopped serving.
enum ServeOutcome {
    Process(ExitCode),
    /// The operator ran `stop_app`, and may start the broker again.
    AppStopped,
    /// The node restarts to join another cluster, perhaps on this command.
    Joins(Option<ProcessRequest>),
}

/// A `reset` that is waiting for the other nodes to remove this one.
struct PendingReset {
    command: ProcessRequest,
    removal: Pin<Box<dyn Future<Output = Result<(), String>>>>,
}

/// The state of the server process.
struct Process<'a> {
    options: &'a Options,
    /// The current configuration, which the next start uses.
    loaded: Loaded,
    /// Locked until the process exits, even while the broker is stopped.
    data_dir: Arc<DataDirectory>,
    control: ControlSocket,
    events: EventSources,
    systemd: Systemd,
    /// The time of the last watchdog ping, which no event may postpone.
    last_ping: Instant,
    /// The node's position in its cluster when it last served.
    standing: MembershipStatus,
}

/// Runs the node until the process should exit.
pub async fn serve(options: &Options, loaded: Loaded, tail: Arc<LogTail>) -> ExitCode {
    for file in &loaded.files {
        tracing::info!(file = %file.display(), "configuration read");
    }
    for note in &loaded.notes {
        tracing::info!(key = %note.key, at = %note.place, "{}", note.why);
    }
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    if let Err(error) = super::first_start::check(&loaded) {
        tracing::error!(error, "the node cannot start");
        eprintln!("{error}");
        return ExitCode::from(NEEDS_DECISION);
    }
    let (control, commands) = ControlSocket::new(node::about(&loaded), tail);
    let events = match EventSources::new(commands) {
        Ok(events) => events,
        Err(error) => return fail(&error),
    };
    let data_dir = match DataDirectory::take(&loaded.config.data_dir, LOCK_TIMEOUT) {
        Ok(data_dir) => data_dir,
        Err(error) => {
            tracing::error!(%error, "the node cannot start");
            return fail(&error);
        }
    };
    let pid_file = match PidFile::write(&loaded, options.server_arguments.is_some()) {
        Ok(pid_file) => pid_file,
        Err(error) => {
            tracing::error!(%error, "the node cannot start");
            return fail(&error);
        }
    };
    let mut process = Process {
        options,
        data_dir,
        loaded,
        control,
        events,
        systemd: Systemd::new(&|name| std::env::var(name).ok(), std::process::id()),
        last_ping: Instant::now(),
        standing: MembershipStatus::default(),
    };
    let code = process.run().await;
    process.control.stop(CONTROL_STOP_LIMIT).await;
    // Delete the file while the data directory is still locked, so that it cannot be the next process's.
    drop(pid_file);
    code
}

impl Process<'_> {
    async fn run(&mut self) -> ExitCode {
        let mut start_command = None;
        loop {
            match self.serve_once(start_command.take()).await {
                ServeOutcome::Process(code) => return code,
                ServeOutcome::Joins(command) => {
                    start_command = command;
                    continue;
                }
                ServeOutcome::AppStopped => {}
            }
            start_command = self.wait_for_start().await;
            if start_command.is_none() {
                return ExitCode::SUCCESS;
            }
        }
    }

    /// Starts the broker and serves until it is stopped. `start_command` is the `start_app` request to respond to, if any.
    async fn serve_once(&mut self, start_command: Option<ProcessRequest>) -> ServeOutcome {
        self.control.set_phase(Phase::Booting);
        self.loaded.in_force.renew();
        self.control.set_info(node::about(&self.loaded));
        let started = match self.start().await {
            Ok(started) => started,
            Err(code) => return ServeOutcome::Process(code),
        };
        let running = match started {
            Ok(running) => running,
            Err(error) => {
                tracing::error!(%error, "the node cannot start");
                if let Some(start_command) = start_command {
                    respond(start_command, Err(error.to_string()));
                }
                return ServeOutcome::Process(fail(&error));
            }
        };
        tracing::info!("Server startup complete");
        self.systemd.ready();
        if let Some(start_command) = start_command {
            respond(start_command, Ok(()));
        }
        let (leaving, command) = self.serve_until_stopped(&running).await;
        let stop_app = command
            .as_ref()
            .is_some_and(|command| command.command == ProcessCommand::StopApp);
        match leaving {
            None => tracing::info!("the node is asked to stop"),
            Some(LeaveReason::JoiningOther) => {
                tracing::info!("restarting, because the node's cluster has changed")
            }
            Some(LeaveReason::Removed) => {
                tracing::error!("the node can no longer run as a member of its cluster")
            }
        }
        if !stop_app && leaving != Some(LeaveReason::JoiningOther) {
            self.systemd.stopping();
        }
        let phase = if stop_app {
            Phase::Stopped
        } else {
            Phase::Stopping
        };
        self.control.set_phase(phase);
        self.standing = running.stop_for_standing().await;
        tracing::info!("successfully stopped");
        let join_command = match command {
            Some(command) if leaving.is_none() => {
                respond(command, Ok(()));
                None
            }
            command => command,
        };
        match leaving {
            Some(LeaveReason::JoiningOther) => ServeOutcome::Joins(join_command),
            Some(LeaveReason::Removed) => ServeOutcome::Process(ExitCode::FAILURE),
            None if stop_app => ServeOutcome::AppStopped,
            None => ServeOutcome::Process(ExitCode::SUCCESS),
        }
    }

    /// Starts the node. Returns an exit code instead if a stop is requested first.
    async fn start(&mut self) -> Result<Result<Running, node::NodeError>, ExitCode> {
        // Startup can wait a long time for peers, so handle events meanwhile.
        let data_dir = Arc::clone(&self.data_dir);
        let starting = Running::start(self.loaded.config.clone(), self.control.clone(), data_dir);
        let mut starting = std::pin::pin!(starting);
        let due = self.systemd.watchdog();
        let interval = due.map_or(STARTUP_NOTIFY_INTERVAL, |due| {
            due.min(STARTUP_NOTIFY_INTERVAL)
        });
        let began = Instant::now();
        loop {
            match self.control.awaits_founders() && began.elapsed() >= FOUNDERS_WAIT {
                true => self.systemd.awaiting_founders(),
                false => self.systemd.starting(),
            }
            let event = tokio::select! {
                started = &mut starting => return Ok(started),
                event = self.events.next_event() => event,
                () = tokio::time::sleep(interval) => continue,
            };
            // Abandoning startup is as safe as a crash: everything that was acknowledged is on disk.
            match event {
                ProcessEvent::Terminate => {
                    tracing::info!("stop requested before startup was complete");
                    return Err(ExitCode::SUCCESS);
                }
                ProcessEvent::Reload => {
                    tracing::warn!("configuration not reloaded: the node is still starting")
                }
                ProcessEvent::Command(command) if command.command == ProcessCommand::Stop => {
                    respond(command, Ok(()));
                    return Err(ExitCode::SUCCESS);
                }
                ProcessEvent::Command(command) => {
                    self.handle_common_command(command, "the node is starting")
                }
            }
        }
    }

    /// Handles events until the broker must stop. Returns why the node leaves its cluster, if it does, and the stop command, if there was
    /// one.
    async fn serve_until_stopped(
        &mut self,
        running: &Running,
    ) -> (Option<LeaveReason>, Option<ProcessRequest>) {
        let (mut watermarks, mut checks) = (
            self.loaded.config.watermarks(),
            tokio::time::interval(MEMORY_LIMIT_INTERVAL),
        );
        loop {
            let event = tokio::select! {
                event = self.events.next_event() => event,
                leaving = running.leaving() => return (Some(leaving), None),
                () = ping_when_due(&self.systemd, &mut self.last_ping, Some(running)) => continue,
                _ = checks.tick() => {
                    if std::mem::replace(&mut watermarks, self.loaded.config.watermarks()) != watermarks {
                        running.limit(watermarks);
                    }
                    continue;
                }
            };
            match event {
                ProcessEvent::Terminate => return (None, None),
                ProcessEvent::Reload => {
                    self.systemd.reloading();
                    self.reload(running);
                    self.systemd.ready();
                }
                ProcessEvent::Command(command) => match &command.command {
                    ProcessCommand::Join(member) => match running.join(&self.loaded.config, member).await {
                        Ok(true) => return (Some(LeaveReason::JoiningOther), Some(command)),
                        result => respond(command, result.map(drop)),
                    },
                    ProcessCommand::Stop | ProcessCommand::StopApp => return (None, Some(command)),
                    ProcessCommand::StartApp => respond(command, Ok(())),
                    ProcessCommand::ApplyPlugins => respond(command, self.apply_plugins(running)),
                    ProcessCommand::MemoryHighWatermark(_) | ProcessCommand::DiskFreeLimit(_) => {
                        let result = self.set_watermark(&command.command, running);
                        respond(command, result);
                    }
                    _ => self.handle_common_command(
                        command,
                        "this command requires a stopped broker; stop it with `leveret ctl stop_app`",
                    ),
                },
            }
        }
    }

    /// Handles the commands that work in every phase, and refuses all others with `refusal_text`.
    fn handle_common_command(&mut self, command: ProcessRequest, refusal_text: &str) {
        let result = match &command.command {
            ProcessCommand::LogLevel(level) => self.set_log_level(level),
            ProcessCommand::RotateLogs => {
                telemetry::rotate(false).map_err(|error| error.to_string())
            }
            _ => Err(refusal_text.to_owned()),
        };
        respond(command, result);
    }

    /// Sets a watermark until the process exits or the configuration is reloaded.
    fn set_watermark(&mut self, verb: &ProcessCommand, running: &Running) -> Result<(), String> {
        let config = &mut self.loaded.config;
        match verb {
            ProcessCommand::MemoryHighWatermark(threshold) => {
                config.memory_high_watermark = value::threshold(threshold, 1.0)?;
                let in_force = &mut self.loaded.in_force;
                in_force.command_in_form("vm_memory_high_watermark", threshold);
                tracing::info!("memory high watermark set to {threshold}");
            }
            ProcessCommand::DiskFreeLimit(threshold) => {
                config.disk_free_limit = value::threshold(threshold, f64::MAX)?;
                let in_force = &mut self.loaded.in_force;
                in_force.command_in_form("disk_free_limit", threshold);
                tracing::info!("disk free limit set to {threshold}");
            }
            _ => return Err("no watermark".to_owned()),
        }
        running.limit(config.watermarks());
        self.control.set_info(node::about(&self.loaded));
        Ok(())
    }

    fn set_log_level(&mut self, level: &str) -> Result<(), String> {
        self.loaded.config.log_level = value::level(level)?;
        telemetry::relevel(&self.loaded.config).map_err(|error| error.to_string())?;
        self.loaded.in_force.command("log.console.level", level);
        self.control.set_info(node::about(&self.loaded));
        Ok(())
    }

    /// Handles events while the broker is stopped. Returns the `start_app` command, or `None` to exit.
    async fn wait_for_start(&mut self) -> Option<ProcessRequest> {
        self.control.set_phase(Phase::Stopped);
        let mut reset: Option<PendingReset> = None;
        loop {
            let event = tokio::select! {
                event = self.events.next_event() => event,
                () = ping_when_due(&self.systemd, &mut self.last_ping, None) => continue,
                removal = removal(&mut reset) => {
                    let result = removal.and_then(|()| self.wipe());
                    if let Some(PendingReset { command, .. }) = reset.take() {
                        respond(command, result);
                    }
                    continue;
                }
            };
            let command = match event {
                ProcessEvent::Terminate => return None,
                ProcessEvent::Reload => {
                    tracing::warn!("configuration not reloaded: the broker is stopped");
                    continue;
                }
                ProcessEvent::Command(command) => command,
            };
            match &command.command {
                ProcessCommand::Stop => {
                    respond(command, Ok(()));
                    return None;
                }
                ProcessCommand::StopApp => respond(command, Ok(())),
                ProcessCommand::LogLevel(_) | ProcessCommand::RotateLogs => {
                    self.handle_common_command(command, "")
                }
                ProcessCommand::MemoryHighWatermark(_)
                | ProcessCommand::DiskFreeLimit(_)
                | ProcessCommand::ApplyPlugins => {
                    self.handle_common_command(
                        command,
                        "the broker is stopped; start it with `leveret ctl start_app`",
                    );
                }
                _ if reset.is_some() => {
                    self.handle_common_command(command, "the node is leaving its cluster")
                }
                ProcessCommand::StartApp => return Some(command),
                ProcessCommand::Reset | ProcessCommand::ForceReset => {
                    reset = Some(self.reset(command))
                }
                ProcessCommand::Join(member) => {
                    let result = node::join(&self.loaded.config, &self.standing, member).await;
                    respond(command, result);
                }
            }
        }
    }

    fn reset(&self, command: ProcessRequest) -> PendingReset {
        let (config, standing) = (self.loaded.config.clone(), self.standing.clone());
        let is_forced = command.command == ProcessCommand::ForceReset;
        let removal = async move {
            match standing.others.is_empty() {
                true => Ok(()),
                false if is_forced => node::leave(&config, &standing, FORCED_LEAVE_LIMIT)
                    .await
                    .or_else(|reason| {
                        tracing::warn!(
                            reason,
                            "resetting the node, although the other nodes may still list it"
                        );
                        Ok(())
                    }),
                false => node::leave(&config, &standing, LEAVE_LIMIT).await,
            }
        };
        PendingReset {
            command,
            removal: Box::pin(removal),
        }
    }

    fn wipe(&mut self) -> Result<(), String> {
        self.data_dir.forget().map_err(|error| error.to_string())?;
        self.standing = MembershipStatus::default();
        tracing::warn!("node reset on request; all of its data was deleted");
        Ok(())
    }

    /// Reads which protocol plugins are enabled, and starts and stops them.
    fn apply_plugins(&mut self, running: &Running) -> Result<(), String> {
        let new = self
            .options
            .load()
            .map_err(|problems| problems.to_string())?;
        for (plugin, new) in self
            .loaded
            .config
            .protocols
            .plugins
            .iter_mut()
            .zip(&new.config.protocols.plugins)
        {
            plugin.enabled = new.enabled;
        }
        running
            .apply_plugins(&new.config)
            .map_err(|error| error.to_string())
    }

    /// Reloads the configuration and applies the live keys.
    fn reload(&mut self, running: &Running) {
        let mut new = match self.options.load() {
            Ok(new) => new,
            Err(problems) => {
                for problem in &problems.0 {
                    tracing::error!("{problem}");
                }
                tracing::error!("failed to reload the configuration; keeping the previous one");
                return;
            }
        };
        if let Err(error) = telemetry::relevel(&new.config) {
            tracing::error!(%error, "failed to change the log levels; keeping the previous ones");
        }
        new.config.data_dir = self.data_dir.path().to_owned();
        running.reload(&new.config);
        let mut in_force = std::mem::take(&mut self.loaded.in_force);
        for (key, live) in in_force.reread(new.in_force) {
            match live {
                true => tracing::info!(key, "changed"),
                false => tracing::warn!(key, "configuration change requires a restart"),
            }
        }
        self.loaded = Loaded { in_force, ..new };
        self.control.set_info(node::about(&self.loaded));
        tracing::info!("configuration reloaded");
    }
}

/// Completes when the pending reset's removal from the cluster has ended. Never completes without a pending reset.
async fn removal(reset: &mut Option<PendingReset>) -> Result<(), String> {
    match reset {
        Some(reset) => reset.removal.as_mut().await,
        None => std::future::pending().await,
    }
}

/// Pings the watchdog when that is due and the running node, if any, has passed its liveness probe. Never completes if the node hangs or
/// there is no watchdog.
async fn ping_when_due(systemd: &Systemd, last_ping: &mut Instant, running: Option<&Running>) {
    let Some(interval) = systemd.watchdog() else {
        return std::future::pending().await;
    };
    tokio::time::sleep_until(*last_ping + interval).await;
    if let Some(running) = running {
        running.answers().await;
    }
    systemd.alive();
    *last_ping = Instant::now();
}
