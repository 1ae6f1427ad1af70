//! A run on other machines from its start to its end: ranks are started, watched, and started again.

use super::download;
use super::machine::{Machine, Member, Package, RemoteOptions};
use super::ssh::script_output;
use crate::console::note;
use crate::interrupt;
use dunlin::comm::launch::processes::random_token;
use dunlin::comm::time::{Clock, sleep};
use dunlin::train::INTERRUPTED;
use dunlin::{Error, Result};
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long the other ranks may take to end after rank 0.
const LAST_WORDS: f64 = 5.0;
/// Seconds after which a lost rank is started again, each time.
const RETURNS: [f64; 3] = [5.0, 50.0, 500.0];
/// Exit code for a rank that was lost.
pub(crate) const LOST: i32 = 4;
/// Seconds after which what rank 0 has saved is fetched for the first time. Each wait is twice as long as the last, up to the most.
const COPIES: [f64; 2] = [5.0, 60.0];

/// How a run on other machines has ended.
pub(crate) enum End {
    /// With this exit code of rank 0, which has said why.
    Code(i32),
    /// Rank 0 was lost, at `place`; `then` says what is left of the run.
    Lost { place: String, then: String },
}

/// The addresses of the ranks, and the word that keeps others out, in a folder that goes with this.
pub(crate) struct Papers {
    pub(crate) folder: PathBuf,
    /// The folder of the run on the machines.
    pub(crate) run: String,
}

impl Papers {
    pub(crate) fn write(members: &[Member], options: &RemoteOptions) -> Result<Papers> {
        let token = random_token()?;
        let name = &token[..12];
        let folder = std::env::temp_dir().join(format!("dunlin-run-{name}"));
        let papers = Papers { folder, run: format!("{}/run-{name}", options.remote_dir) };
        let write = |name: &str, text: &str| {
            use std::os::unix::fs::OpenOptionsExt;
            let path = papers.folder.join(name);
            let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
            file.and_then(|mut file| file.write_all(text.as_bytes()))
        };
        let addresses: Vec<&str> = members.iter().map(|member| &*member.address).collect();
        std::fs::create_dir(&papers.folder)
            .and_then(|()| write("hosts.txt", &(addresses.join("\n") + "\n")))
            .and_then(|()| write("token.txt", &token))
            .map_err(Error::io(format!("cannot write {}", papers.folder.display())))?;
        Ok(papers)
    }
}

impl Drop for Papers {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.folder); // the word is of no use after the run
    }
}

/// Trains on `machines`, and fetches the run folder `out`, which is `there` on them.
pub(crate) fn train(
    machines: &[Machine],
    package: &Arc<Package>,
    (out, there): (Option<&Path>, &str),
) -> Result<End> {
    interrupt::listen_for_others();
    let equipped: Result<()> =
        Machine::on_all(machines, |machine| machine.equip(package)).into_iter().collect();
    let clean = |machines: &[Machine]| machines.iter().for_each(|machine| machine.clean(&package.run));
    if INTERRUPTED.load(Ordering::Relaxed) {
        clean(machines);
        return Err(Error::Interrupted("interrupted while files were copied; nothing was begun".into()));
    }
    equipped.inspect_err(|_| clean(machines))?;
    let status =
        attend(machines, package, out.map(|out| Copies::new(&machines[0], &package.run, there, out)));
    let login = &machines[0].login;
    let place = format!("{}/{there}", package.run);
    let succeeded = status.as_ref().is_ok_and(ExitStatus::success);
    let is_back = out.map_or(Ok(false), |out| match download::verified(&machines[0], &place, out)? {
        false if succeeded => {
            Err(Error::Usage("training finished, but the run directory was not found".into()))
        }
        exists => Ok(exists),
    });
    // After a failed download nothing is deleted on any host: they may share a home directory.
    if is_back.is_ok() {
        clean(machines);
    }
    let code = status?.code().filter(|code| (0..128).contains(code));
    let kept = |error: &Error| format!("{error}; the remote files were kept at {login}:{place}");
    match (code, is_back) {
        (Some(code), Ok(_)) => Ok(End::Code(code)),
        (Some(_), Err(error)) => Err(Error::Usage(kept(&error))),
        (None, is_back) => {
            let then = match (is_back, out) {
                (Ok(true), Some(out)) => format!("go on with --out {} --resume", out.display()),
                (Err(error), _) => kept(&error),
                _ => "it left nothing to go on with".into(),
            };
            Ok(End::Lost { place: format!("rank 0 at {login}"), then })
        }
    }
}

/// Brings what rank 0 has saved to the run folder here while the run goes on, so that little is lost with its machine.
struct Copies {
    machine: Machine,
    there: String,
    out: PathBuf,
    /// Seconds at which the next is due, and to the one after it.
    due: [f64; 2],
    thread: Option<JoinHandle<()>>,
}

impl Copies {
    fn new(machine: &Machine, run: &str, there: &str, out: &Path) -> Copies {
        let (machine, there, out) = (machine.clone(), format!("{run}/{there}"), out.into());
        Copies { machine, there, out, due: [COPIES[0]; 2], thread: None }
    }

    fn look(&mut self, now: f64) {
        if now < self.due[0] || self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let wait = (2.0 * self.due[1]).min(COPIES[1]);
        self.due = [now + wait, wait];
        let (machine, there, out) = (self.machine.clone(), self.there.clone(), self.out.clone());
        // What does not come whole is not used, and comes with the next.
        self.thread =
            Some(std::thread::spawn(move || drop(download::latest_checkpoint(&machine, &there, &out))));
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        let _ = self.thread.take().map(JoinHandle::join); // nothing of it is missed
    }
}

/// A rank after the first.
struct Rank<'a> {
    number: usize,
    machine: &'a Machine,
    state: State,
    /// How often it was started again.
    returns: usize,
}

enum State {
    Up(Child),
    /// Seconds at which it was seen to be gone.
    Gone(f64),
    /// It is being started: the machine may be a new one that has nothing yet, or may not answer for long.
    Coming(JoinHandle<Result<Child>>),
}

impl Rank<'_> {
    /// Looks after it at `now`. If its machine is back, it shall be too.
    fn attend(&mut self, package: &Arc<Package>, now: f64) -> Result<()> {
        let wait = RETURNS.get(self.returns).copied();
        let next = match &mut self.state {
            State::Up(child) => match ended(child)? {
                Some(status) if !status.success() => State::Gone(now),
                _ => return Ok(()),
            },
            State::Gone(since) if wait.is_some_and(|wait| now - *since >= wait) => {
                self.returns += 1;
                let (machine, package, number) = (self.machine.clone(), package.clone(), self.number);
                note(&format!("dunlin: starting rank {number} at {} again", machine.login));
                let start = move || machine.equip(&package).and_then(|()| machine.start(number, &package));
                State::Coming(std::thread::spawn(start))
            }
            State::Coming(thread) if thread.is_finished() => {
                let State::Coming(thread) = std::mem::replace(&mut self.state, State::Gone(now)) else {
                    return Ok(());
                };
                match thread.join() {
                    Ok(Ok(child)) => State::Up(child),
                    outcome => {
                        let why = match outcome {
                            Ok(Err(error)) => error.to_string(),
                            _ => "the thread that starts it panicked".into(),
                        };
                        let then = match wait {
                            Some(wait) => format!("the next try is in {wait} s"),
                            None => "it stays away".into(),
                        };
                        note(&format!("dunlin: cannot start rank {} again: {why}; {then}", self.number));
                        State::Gone(now)
                    }
                }
            }
            _ => return Ok(()),
        };
        self.state = next;
        Ok(())
    }

    fn child(&mut self) -> Option<&mut Child> {
        match &mut self.state {
            State::Up(child) => Some(child),
            _ => None,
        }
    }
}

/// Starts all ranks and waits for rank 0, whose end is returned; an interrupt here is one there. With a run folder there are `copies` of it
/// here, and ranks that are lost are started again.
fn attend(machines: &[Machine], package: &Arc<Package>, mut copies: Option<Copies>) -> Result<ExitStatus> {
    let mut first = machines[0].start(0, package)?;
    let forwarder = first.stdout.take().map(|stdout| std::thread::spawn(move || forward_output(stdout)));
    let mut ranks = Vec::new();
    for machine in machines {
        for number in machine.ranks.iter().copied().filter(|rank| *rank > 0) {
            let state = State::Up(machine.start(number, package)?);
            ranks.push(Rank { number, machine, state, returns: 0 });
        }
    }
    let clock = Clock::start();
    let status = loop {
        let is_stopped = INTERRUPTED.load(Ordering::Relaxed);
        if is_stopped && first.stdin.is_some() {
            note("dunlin: stopping; Ctrl-C once more to abort");
            drop(first.stdin.take());
            ranks.iter_mut().filter_map(Rank::child).for_each(|child| drop(child.stdin.take()));
        }
        if let Some(status) = ended(&mut first)? {
            break status;
        }
        let now = clock.now().seconds();
        if let (Some(copies), false) = (&mut copies, is_stopped) {
            copies.look(now);
            ranks.iter_mut().try_for_each(|rank| rank.attend(package, now))?;
        }
        sleep(Duration::from_millis(20));
    };
    let end = clock.now().seconds();
    let is_open = |child: &mut Child| matches!(ended(child), Ok(None));
    while clock.now().seconds() - end < LAST_WORDS && ranks.iter_mut().filter_map(Rank::child).any(is_open) {
        sleep(Duration::from_millis(20));
    }
    for child in ranks.iter_mut().filter_map(Rank::child) {
        let _ = child.kill(); // it has ended if this fails
        let _ = child.wait();
    }
    // A background process of the login may hold the pipe open, so this wait is bounded.
    let deadline = clock.now().seconds() + LAST_WORDS;
    while forwarder.as_ref().is_some_and(|thread| !thread.is_finished()) && clock.now().seconds() < deadline {
        sleep(Duration::from_millis(5));
    }
    Ok(status)
}

/// Copies the output of rank 0 to standard output. Login messages are skipped, because they would corrupt `--json` and `--events`.
fn forward_output(stdout: ChildStdout) -> std::io::Result<()> {
    script_output(stdout)?.lines().try_for_each(|line| writeln!(std::io::stdout(), "{}", line?))
}

fn ended(child: &mut Child) -> Result<Option<ExitStatus>> {
    child.try_wait().map_err(Error::io("waiting for a machine"))
}
