//! The ledger of a run on machines that come and go: `ledger.jsonl` in its folder, a line for each thing that happened.
//!
//! It is enough to prove that every sample was trained on once in an epoch, and to say what each machine did all the time. Whoever reads it
//! needs nothing else.

mod words;

use crate::survey::{Survey, Wire};
use dunlin_comm::time::unix_time;
use dunlin_comm::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
pub(crate) use words::span;

/// The file in a run folder.
pub const FILE: &str = "ledger.jsonl";

/// Why a part of a run has [ended](Event::Ended) that another is to lead on.
pub const HANDED_OVER: &str = "the lead is handed over";
/// The same where whoever led could not say so.
pub const LEAD_LOST: &str = "whoever led was lost";

/// A line of the ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// When: seconds since 1970.
    pub at: f64,
    /// What.
    #[serde(flatten)]
    pub event: Event,
}

/// What can happen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// Training begins, or goes on after whoever leads it was lost. Steps from `step` on that stand above do not count: they are done again.
    Begun {
        /// Version of the program.
        version: String,
        /// Samples of the data set.
        samples: u32,
        /// Samples of a step; the last of an epoch has what is left.
        batch: u32,
        /// Parts that a step is cut into, each of which goes through a pipeline by itself.
        lanes: u32,
        /// How many steps are to be done in all.
        steps: u64,
        /// Of the order of samples; none if it is that of the data set.
        seed: Option<u64>,
        /// Layers of the network.
        layers: u32,
        /// The first step that is done now.
        step: u64,
        /// Tells the run from others: the same whoever leads it.
        #[serde(default)]
        run: u64,
    },
    /// A machine is there.
    Came {
        /// Its number in this run, from 1. No other one has had it.
        worker: u64,
        /// What it is called.
        host: String,
        /// Where it is rented, if that was said.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<String>,
        /// True if it is not taken away, and has the price of such machines.
        #[serde(default)]
        stays: bool,
    },
    /// A machine will be taken away.
    Noticed {
        /// Which.
        worker: u64,
        /// In how many seconds, if that was said.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        within: Option<f64>,
    },
    /// A machine is gone.
    Gone {
        /// Which.
        worker: u64,
        /// True if it has handed over all that it had before.
        handed_over: bool,
        /// In words.
        why: String,
    },
    /// From now on the machines have other roles. Steps from `step` on that stand above do not count.
    Layout {
        /// Counts layouts.
        view: u64,
        /// The first step that is done in it.
        step: u64,
        /// How many pipelines there are; 0 while there are too few machines.
        pipelines: u32,
        /// How many stages each has.
        stages: u32,
        /// The machines that have a role; the others wait.
        workers: Vec<u64>,
        /// Why this one.
        why: String,
        /// Lanes of a step that was broken off which need not be done again.
        #[serde(default)]
        kept_lanes: u32,
        /// The seconds that this step had gone on, times the share of its workers that have such lanes.
        #[serde(default)]
        kept_seconds: f64,
        /// The rest of those seconds.
        repeated_seconds: f64,
        /// Seconds after those, up to this line, in which nobody trained.
        paused_seconds: f64,
        /// Bytes that went from machine to machine for it.
        moved_bytes: u64,
    },
    /// A step is done: its samples count.
    Step {
        /// Which, from 0.
        step: u64,
        /// How many samples it had.
        samples: u32,
        /// Which they were, as those say that have read them: [`crate::order::digest`], in hexadecimal.
        digest: String,
        /// Mean loss over them; what is no number has none in the file either.
        #[serde(deserialize_with = "or_nan")]
        loss: f64,
        /// How long it took.
        seconds: f64,
    },
    /// A planner begins, and knows nothing but this.
    Surveyed {
        /// The network as it was measured.
        survey: Survey,
    },
    /// The way from whoever leads to a machine was measured.
    Wired {
        /// To which.
        worker: u64,
        /// How fast it is.
        wire: Wire,
    },
    /// What machines cost at the start, in dollars an hour.
    Priced {
        /// One that may be taken away, in the dearest zone.
        spot: f64,
        /// One that stays.
        on_demand: f64,
    },
    /// What the planner was told.
    Seen {
        /// Machines at the start of an interval.
        before: u32,
        /// How many came in it.
        added: u32,
        /// How many were lost.
        removed: u32,
    },
    /// How fast a layout was, so that the planner need not reckon.
    Measured {
        /// As `2x3`.
        layout: String,
        /// While it trained.
        samples_per_second: f64,
        /// How long changes of layout take, as far as it was seen.
        pause_seconds: f64,
    },
    /// The planner is asked, knowing what stands above. It answers while training goes on.
    Asked {
        /// Machines that there are.
        machines: u32,
        /// The layout now, as `2x3`.
        from: String,
        /// If it is to be done in time for the least money.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        goal: Option<Goal>,
    },
    /// What it has decided.
    Decided {
        /// Machines that there were.
        machines: u32,
        /// The layout then.
        from: String,
        /// The layout that is wanted.
        to: String,
        /// In words.
        why: String,
    },
    /// How the run stands to its deadline.
    Due {
        /// Seconds that are left.
        seconds: f64,
        /// The chance to be done by then.
        chance: f64,
        /// How many more machines that are not taken away would make it likely; none if no number of them would.
        more: Option<u32>,
    },
    /// A machine is not worth its price, and has nothing that is needed: it can be switched off.
    Released {
        /// Which.
        worker: u64,
        /// What it is called.
        host: String,
        /// True if all other workers of that name are released too, and the run is not led there.
        whole_host: bool,
        /// What that saves.
        dollars_per_hour: f64,
    },
    /// One more machine should be started.
    Wanted {
        /// True for one that is not taken away.
        stays: bool,
        /// Where, if it is one that was released there.
        zone: Option<String>,
        /// What that costs.
        dollars_per_hour: f64,
    },
    /// All that has been learned is on disk.
    Saved {
        /// Steps that are in it.
        step: u64,
        /// How long it took.
        seconds: f64,
    },
    /// Something that users should know.
    Remark {
        /// In words.
        text: String,
    },
    /// Nothing more is done.
    Ended {
        /// Steps that count.
        step: u64,
        /// Why: "steps" if all are done, "interrupted", "failed: ...".
        reason: String,
    },
}

/// What is to be done by when, and what that may be done with.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Goal {
    /// Samples that are left.
    pub samples: f64,
    /// Seconds that are left.
    pub seconds: f64,
    /// How many of the machines are not taken away.
    pub stay: u32,
    /// Dollars an hour of each machine; empty if they are not known.
    pub prices: Vec<f64>,
}

fn or_nan<'de, D: serde::Deserializer<'de>>(number: D) -> std::result::Result<f64, D::Error> {
    Ok(Option::<f64>::deserialize(number)?.unwrap_or(f64::NAN))
}

/// An open ledger.
pub struct Ledger {
    path: PathBuf,
    file: File,
}

impl Ledger {
    /// Opens the ledger of the run in `folder`, and makes it if there is none.
    ///
    /// # Errors
    /// [`Error::Io`]; another process has it open.
    pub fn open(folder: &Path) -> Result<Ledger> {
        let path = folder.join(FILE);
        let wrong = |what: &str| Error::io(format!("{what} {}", path.display()));
        std::fs::create_dir_all(folder).map_err(wrong("making the folder of"))?;
        let mut file = OpenOptions::new().create(true).append(true).open(&path).map_err(wrong("opening"))?;
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            let text = format!("{}: another process leads the run in this folder", folder.display());
            return Err(Error::Failed { status: 2, text });
        }
        // Whoever wrote here before may have been killed in the middle of a line.
        let text = std::fs::read(&path).map_err(wrong("reading"))?;
        if text.last().is_some_and(|last| *last != b'\n') {
            file.write_all(b"\n").map_err(wrong("writing"))?;
        }
        Ok(Ledger { path, file })
    }

    /// Writes down what happens now.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn write(&mut self, event: Event) -> Result<()> {
        self.append(&Line { at: unix_time(), event })
    }

    /// Writes down what has happened since the last line.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn append(&mut self, line: &Line) -> Result<()> {
        let mut line = serde_json::to_vec(line)
            .map_err(|error| Error::Body(format!("a line of the ledger: {error}")))?;
        line.push(b'\n');
        self.file.write_all(&line).map_err(Error::io(format!("writing {}", self.path.display())))
    }
}

/// The `lines` since the run has ended last, other than for a change of its lead.
pub(crate) fn ongoing(lines: &[Line]) -> &[Line] {
    let is_end = |line: &Line| matches!(&line.event, Event::Ended { reason, .. } if ![HANDED_OVER, LEAD_LOST].contains(&&**reason));
    lines.rsplit(is_end).next().unwrap_or_default()
}

/// The highest number that a machine has in `lines`; 0 if none has come.
pub fn last_worker(lines: &[Line]) -> u64 {
    let number = |line: &Line| if let Event::Came { worker, .. } = line.event { worker } else { 0 };
    lines.iter().map(number).max().unwrap_or(0)
}

/// What a ledger says.
#[derive(Clone, Debug, Default)]
pub struct Read {
    /// Its lines.
    pub lines: Vec<Line>,
    /// Numbers of those that are none, from 1: such as the last of a process that was killed.
    pub damaged: Vec<usize>,
}

/// Reads the ledger in `folder`; none if there is none.
///
/// # Errors
/// [`Error::Io`].
pub fn read(folder: &Path) -> Result<Option<Read>> {
    let path = folder.join(FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(error) => return Err(Error::io(format!("cannot read {}", path.display()))(error)),
    };
    let mut read = Read::default();
    for (number, text) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
        match serde_json::from_slice(text) {
            Ok(line) => read.lines.push(line),
            Err(_) if text.iter().all(u8::is_ascii_whitespace) => {}
            Err(_) => read.damaged.push(number),
        }
    }
    Ok(Some(read))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_that_is_no_number_is_read_as_such() {
        let event = Event::Step { step: 3, samples: 2, digest: "ab".into(), loss: f64::NAN, seconds: 1.0 };
        let text = serde_json::to_vec(&Line { at: 1.5, event }).unwrap();
        let Ok(Line { at, event: Event::Step { step, loss, .. } }) = serde_json::from_slice(&text) else {
            panic!("{text:?}")
        };
        assert!(at == 1.5 && step == 3 && loss.is_nan());
        assert!(serde_json::from_slice::<Line>(&text[..text.len() / 2]).is_err());
    }

    #[test]
    fn one_process_writes_and_a_torn_line_harms_no_other() {
        let folder = std::env::temp_dir().join(format!("dunlin-ledger-{}", std::process::id()));
        let mut ledger = Ledger::open(&folder).unwrap();
        let error = Ledger::open(&folder).err().unwrap().to_string();
        assert!(error.contains("another process leads"), "{error}");
        ledger.write(Event::Remark { text: "one".into() }).unwrap();
        ledger.file.write_all(b"{\"at\": 1, \"\xff").unwrap();
        drop(ledger);
        let step = Event::Step { step: 0, samples: 1, digest: "0".into(), loss: f64::NAN, seconds: 1.0 };
        Ledger::open(&folder).unwrap().write(step).unwrap();
        let Read { lines, damaged } = read(&folder).unwrap().unwrap();
        assert_eq!((lines.len(), damaged), (2, vec![2]), "{lines:?}");
        assert!(matches!(lines[1].event, Event::Step { loss, .. } if loss.is_nan()), "no number stays none");
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
