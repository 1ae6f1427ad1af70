//! `auto`: careful first, then as fast as the network and the slowest lane let it.
//!
//! 1. All lanes begin in lock-step, as under `allreduce`, and measure.
//! 2. If agreeing takes more than a twentieth of the time, they go on alone for T steps and agree then as under `allreduce:every=T`, T such that it
//!    takes a twentieth again; every look measures anew.
//! 3. If most of them wait for one, or agreeing takes long however seldom they meet, some lanes are slow, and all go over to gossip, where nobody
//!    waits.
//!
//! Until then the loss of all lanes is watched: if it stays well above the least that it was, all go back to where it was that and agree four times
//! as often. All that decides is summed over all lanes first, so that all decide alike.

use super::gossip::{Gossip, Graph};
use super::local_sgd::Local;
use super::spec::OUTER;
use super::{Agree, Flock, Letter, Replica};
use crate::Result;
use dunlin_comm::Time;

/// How much of the time agreeing may take.
const SHARE: f32 = 0.05;
/// The most steps that a lane goes alone.
const ALONE: f32 = 64.0;
/// Share of the time that lanes may wait for a slow one; and that agreeing may take at half of [`ALONE`], when it cannot be the network.
const SLOW: f32 = 0.3;
/// Steps from one look at time and loss to the next, at least; the first comes sooner.
const LOOK: f32 = 50.0;
/// Steps before the first look.
const FIRST: f32 = 4.0;
/// By how much the loss may be above its least, and for how many looks.
const WORSE: (f32, f32) = (1.2, 3.0);

/// Where a meeting takes as long as so many steps, gossip would be of another time.
const FAR: f32 = 100.0;

/// What a lane keeps: these numbers, then θ where the loss was least, then what it keeps under `allreduce:every=T`.
#[derive(Clone, Copy)]
enum Place {
    /// What gossip keeps.
    Weight,
    /// T; 0 stands for lock-step by gradients, before lanes have ever gone alone, infinity for gossip.
    Every,
    /// Steps done at the last meeting, and at the last look.
    Met,
    Looked,
    /// Σ loss and samples since the last look.
    Loss,
    Samples,
    /// The least mean loss, and how many looks have found it well above.
    Least,
    Worse,
    /// How many there are.
    Count,
}

/// The state of the strategy on a worker.
#[derive(Debug)]
pub struct Auto {
    /// When this worker has agreed last, and how often all had been evaluated then: that is no computing.
    agreed: Option<(Time, u64)>,
    /// Seconds of computing, and of agreeing, since the last look.
    seconds: [f64; 2],
    local: Local,
    gossip: Gossip,
}

impl Default for Auto {
    fn default() -> Auto {
        let [momentum, rate] = OUTER;
        let local = Local { every: 1, momentum, rate, ways: Vec::new() };
        Auto { agreed: None, seconds: [0.0; 2], local, gossip: Gossip { every: 4, graph: Graph::Uniform } }
    }
}

impl Auto {
    /// Has the lanes do something together, and notes how long it takes, and how long it took to get here.
    fn timed(&mut self, flock: &mut Flock, work: impl FnOnce(&mut Flock) -> Result<()>) -> Result<()> {
        let (start, meetings) = (flock.comm.now(), flock.post.meetings);
        let since = self.agreed.filter(|(_, then)| *then == meetings);
        work(flock)?;
        let end = flock.comm.now();
        if let Some((then, _)) = since {
            self.seconds[0] += start.since(then).as_secs_f64();
            self.seconds[1] += end.since(start).as_secs_f64();
        }
        self.agreed = Some((end, meetings));
        Ok(())
    }

    /// What all lanes together have seen since the last look.
    fn sum_up(&mut self, flock: &mut Flock, replicas: &[Replica]) -> Result<Seen> {
        let of_lanes = |place: Place| replicas.iter().map(|replica| replica.kept[place as usize]).sum();
        let [computing, agreeing] = std::mem::take(&mut self.seconds).map(|seconds| seconds as f32);
        // One lane speaks for its worker; the others give nothing.
        let mut all = vec![vec![0.0; 3 + flock.lanes()]; replicas.len()];
        all[0][..3].copy_from_slice(&[computing, of_lanes(Place::Loss), of_lanes(Place::Samples)]);
        all[0][3 + replicas[0].lane] = agreeing;
        flock.sum(&mut all.iter_mut().map(|sums| &mut sums[..]).collect::<Vec<_>>())?;
        let (sums, agreeing) = all[0].split_at(3);
        let workers = agreeing.iter().filter(|seconds| **seconds > 0.0);
        let least = workers.clone().fold(f32::INFINITY, |least, seconds| least.min(*seconds));
        let (all, count) = (workers.clone().sum::<f32>(), workers.count() as f32);
        let time = (sums[0] + all).max(1e-9);
        let waiting = if count > 0.0 { (all - count * least) / time } else { 0.0 };
        Ok(Seen { agreeing: all / time, waiting, loss: sums[1] / sums[2].max(1.0) })
    }

    /// All lanes are at one place, after `steps` steps: decides how they go on.
    fn look(&mut self, flock: &mut Flock, steps: f32, replicas: &mut [Replica]) -> Result<()> {
        let seen = self.sum_up(flock, replicas)?;
        let mean = seen.loss;
        let Some(first) = replicas.first() else { return Ok(()) };
        let [was, least, worse] =
            [Place::Every, Place::Least, Place::Worse].map(|place| first.kept[place as usize]);
        let is_worse = mean > WORSE.0 * least;
        let goes_back = is_worse && worse + 1.0 >= WORSE.1;
        let every = match goes_back {
            true if was == 0.0 => 0.0,
            true => (was / 4.0).floor().max(1.0),
            false => next_every(was, &seen),
        };
        let is_news = goes_back || every >= 2.0 * was.max(1.0) || 2.0 * every <= was;
        if first.lane == 0 && is_news && (every > 0.0 || goes_back) {
            let why = match goes_back {
                true => {
                    format!("the mean loss is {mean:.4} and was {least:.4}: back to the parameters of then")
                }
                false => format!("lanes spend {:.0} % of their time on agreeing", 100.0 * seen.agreeing),
            };
            let how = match every.is_finite() {
                true if every == 0.0 => "they go on in lock-step".into(),
                true => format!("they agree every {every} steps from now on"),
                false => "from now on they gossip, and nobody waits".into(),
            };
            flock.post.report.remarks.push(format!("step {steps}: {why}; {how}"));
        }
        for replica in replicas {
            let (numbers, best) = replica.kept.split_at_mut(Place::Count as usize);
            let (best, rest) = best.split_at_mut(replica.parameters.len());
            if goes_back {
                replica.parameters.copy_from_slice(best);
                // The way begins there again.
                rest.iter_mut().take(best.len()).zip(&*best).for_each(|(start, best)| *start = *best);
                rest.iter_mut().skip(best.len()).for_each(|speed| *speed = 0.0);
            } else if mean < least {
                best.copy_from_slice(replica.parameters);
            }
            numbers[Place::Every as usize] = every;
            (numbers[Place::Met as usize], numbers[Place::Looked as usize]) = (steps, steps);
            numbers[Place::Least as usize] = mean.min(least);
            numbers[Place::Worse as usize] = if is_worse && !goes_back { worse + 1.0 } else { 0.0 };
            (numbers[Place::Loss as usize], numbers[Place::Samples as usize]) = (0.0, 0.0);
        }
        Ok(())
    }
}

/// Shares of the time of all lanes, and the mean loss.
struct Seen {
    /// That agreeing takes.
    agreeing: f32,
    /// That the others wait for the lane which waits least: it is slower than they are.
    waiting: f32,
    loss: f32,
}

/// After how many steps lanes meet next, if so far it was `was`; infinity for never.
fn next_every(was: f32, seen: &Seen) -> f32 {
    let (alone, share) = (was.max(1.0), seen.agreeing);
    let needed = (alone * share / (1.0 - share).max(1e-6) / SHARE).ceil().clamp(1.0, ALONE);
    let is_near = alone * share < FAR * (1.0 - share);
    let is_slow = is_near && (seen.waiting > SLOW || (2.0 * was >= ALONE && share > SLOW));
    match was {
        was if share == 0.0 => was, // nothing was measured
        _ if is_slow => f32::INFINITY,
        // Nothing to gain: lock-step it stays.
        0.0 if needed <= 1.0 => 0.0,
        0.0 => needed,
        // Half of the way at a time: one slow moment decides little.
        was => (0.5 * (was + needed)).round(),
    }
}

/// Has `work` done with what lanes keep beyond the numbers and the best parameters.
fn with_rest(replicas: &mut [Replica], work: impl FnOnce(&mut [Replica]) -> Result<()>) -> Result<()> {
    let mut rests: Vec<Vec<f32>> = Vec::new();
    for replica in replicas.iter_mut() {
        rests.push(replica.kept.split_off(Place::Count as usize + replica.parameters.len()));
    }
    let lent = replicas.iter_mut().zip(&mut rests);
    let mut all: Vec<Replica> = lent
        .map(|(replica, kept)| Replica {
            lane: replica.lane,
            parameters: replica.parameters,
            gradient: replica.gradient,
            kept,
        })
        .collect();
    let done = work(&mut all);
    drop(all);
    replicas.iter_mut().zip(rests).for_each(|(replica, rest)| replica.kept.extend(rest));
    done
}

impl Agree for Auto {
    fn gradients(&mut self, flock: &mut Flock, step: u64, replicas: &mut [Replica]) -> Result<()> {
        for replica in replicas.iter_mut() {
            if replica.kept.is_empty() {
                replica.kept.resize(Place::Count as usize, 0.0);
                replica.kept[Place::Weight as usize] = 1.0;
                replica.kept[Place::Least as usize] = f32::INFINITY;
                replica.kept.extend_from_slice(replica.parameters);
            }
            let [.., samples, loss] = *replica.gradient else { continue };
            replica.kept[Place::Samples as usize] += samples;
            replica.kept[Place::Loss as usize] += loss;
        }
        match replicas.first().map(|replica| replica.kept[Place::Every as usize]) {
            Some(0.0) => {}
            Some(f32::INFINITY) | None => return Ok(()),
            Some(_) => return with_rest(replicas, |replicas| self.local.gradients(flock, step, replicas)),
        }
        let mut gradients: Vec<&mut [f32]> =
            replicas.iter_mut().map(|replica| &mut *replica.gradient).collect();
        self.timed(flock, |flock| flock.sum(&mut gradients))
    }

    fn parameters(&mut self, flock: &mut Flock, step: u64, replicas: &mut [Replica]) -> Result<()> {
        let Some(first) = replicas.first() else { return Ok(()) };
        let [every, met, looked] =
            [Place::Every, Place::Met, Place::Looked].map(|place| first.kept[place as usize]);
        if every == f32::INFINITY {
            return self.gossip.parameters(flock, step, replicas);
        }
        // By the number of the step alone: some lanes may have left steps out.
        let steps = (step + 1) as f32;
        if every > 0.0 {
            if steps - met < every {
                return Ok(());
            }
            let mut local = std::mem::take(&mut self.local);
            let met = self.timed(flock, |flock| with_rest(replicas, |all| local.parameters(flock, 0, all)));
            self.local = local;
            met?;
            replicas.iter_mut().for_each(|replica| replica.kept[Place::Met as usize] = steps);
        }
        let wanted = if looked == 0.0 { FIRST } else { LOOK };
        if steps - looked >= wanted { self.look(flock, steps, replicas) } else { Ok(()) }
    }

    fn renew(&mut self, kept: &mut Vec<f32>, is_copy: bool) {
        self.gossip.renew(kept, is_copy);
    }

    fn hear(&mut self, flock: &mut Flock, letter: Letter, replicas: &mut [Replica]) -> Result<()> {
        self.gossip.hear(flock, letter, replicas)
    }
}
