//! Signals that terminate a command: Ctrl-C, SIGTERM, and the loss of the terminal.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listeners for the termination signals, which are caught as soon as this value is created.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

/// A signal that was received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CaughtSignal {
    /// `SIGINT`, which Ctrl-C sends.
    Interrupt,
    /// `SIGTERM`.
    Terminate,
    /// `SIGHUP`, which a closed terminal sends.
    Hangup,
}

impl CaughtSignal {
    /// Returns the description of the signal for messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Interrupt => "interrupted",
            Self::Terminate => "terminated",
            Self::Hangup => "the terminal is gone",
        }
    }

    /// Returns the exit status that shells use for this signal.
    pub fn status(self) -> u8 {
        let number = match self {
            Self::Interrupt => 2,
            Self::Terminate => 15,
            Self::Hangup => 1,
        };
        128 + number
    }
}

impl Signals {
    /// Installs the handlers.
    pub fn listen() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> CaughtSignal {
        tokio::select! {
            _ = self.interrupt.recv() => CaughtSignal::Interrupt,
            _ = self.terminate.recv() => CaughtSignal::Terminate,
            _ = self.hangup.recv() => CaughtSignal::Hangup,
        }
    }
}
