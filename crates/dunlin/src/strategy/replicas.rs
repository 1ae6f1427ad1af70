//! Replicas as the training loop sees them: every lane has all tables for itself, and a [`replica`](crate::replica) strategy brings the
//! parameters to agree.
//!
//! A worker goes step by step with all of its lanes: each has the gradient of its batch, then all gradients are agreed on, each applies its
//! optimiser, then all parameters are agreed on. The tables of the lane at work are those that the model sees; the others' lie here. Where the
//! workers meet, the model sees the mean of all lanes, which is evaluated and saved; training goes on from the lanes' own.

mod backup;
mod progress;

use super::scheduled::add;
use super::{Kept, Lanes, Report, Stage, Strategy, Task, Whole};
use crate::algorithm::Replicated;
use crate::codec::quantization::Format;
use crate::placement::Hosting;
use crate::replica::overlap::Ahead;
use crate::replica::{Agree, Flock, Post, Replica, settle};
use crate::table::{Element, Params, Storage, Type};
use crate::util::stats::REPLICAS;
use crate::{Error, Result, Sums};
use backup::Backup;
use dunlin_comm::collective::{Folder, Node, Op};
use dunlin_comm::{Buffer, Comm};
use progress::{Race, tell};

/// What a lane has for itself.
#[derive(Debug, Default)]
struct Own {
    /// All tables, unless the model sees them.
    tables: Vec<Storage>,
    /// What the strategy keeps of it.
    kept: Vec<f32>,
    /// Of the clock that it has done last.
    sums: Option<Sums>,
}

/// The state of the strategy on one worker.
pub struct Replicas {
    agree: Box<dyn Agree>,
    tables: Replicated,
    /// Numbers of both, without padding.
    widths: [usize; 2],
    hosting: Hosting,
    own: Vec<Own>,
    /// The first lane here.
    first: usize,
    /// Whose tables the model sees; `None` where it sees the mean.
    shown: Option<usize>,
    /// Clocks before the first step.
    rounds: u64,
    /// Lanes that have done the clock, and those whose optimisers have.
    worked: usize,
    ended: usize,
    post: Post,
    seed: u64,
    format: Format,
    /// If nobody waits for anybody: how the workers come to the next evaluation.
    race: Option<Race>,
    /// If the slowest are not waited for: how the workers come to the end of a step.
    backup: Option<Backup>,
    /// False if all lanes are the same at any time: then a checkpoint needs no more than one.
    differ: bool,
}

impl Replicas {
    /// For lanes that all begin with the tables of `params`.
    pub fn new(
        agree: Box<dyn Agree>,
        tables: Replicated,
        params: &Params,
        lanes: &Lanes,
        seed: u64,
    ) -> Replicas {
        let start = || params.replicas.iter().map(|replica| replica.values.clone()).collect();
        let own = lanes.hosted.clone().map(|_| Own { tables: start(), ..Own::default() }).collect();
        Replicas {
            agree,
            tables,
            widths: [tables.parameters, tables.gradient].map(|table| params.replicas[table].spec.width),
            hosting: lanes.hosting.clone(),
            own,
            first: lanes.hosted.start,
            shown: None,
            rounds: 0,
            worked: 0,
            ended: 0,
            post: Post::default(),
            seed,
            format: Format::F32,
            race: None,
            backup: None,
            differ: true,
        }
    }

    /// The same where the first step comes after so many clocks.
    #[must_use]
    pub fn after(self, rounds: u64) -> Replicas {
        Replicas { rounds, ..self }
    }

    /// The same where numbers travel in `format`.
    #[must_use]
    pub fn with_format(self, format: Format) -> Replicas {
        Replicas { format, ..self }
    }

    /// The same where a lane that is far behind when most are there leaves out what it has not done.
    #[must_use]
    pub fn without_waiting(self) -> Replicas {
        Replicas { race: Some(Race::default()), ..self }
    }

    /// The same where the `count` slowest workers of a step are not waited for: they leave out the lanes that they have not begun.
    #[must_use]
    pub fn with_backup(self, count: usize) -> Replicas {
        Replicas { backup: Some(Backup::new(self.hosting.workers(), count)), ..self }
    }

    /// The same with `post`, which knows where the workers are.
    #[must_use]
    pub fn with_post(self, post: Post) -> Replicas {
        Replicas { post, ..self }
    }

    /// The same where all lanes are the same at any time.
    #[must_use]
    pub fn all_the_same(self) -> Replicas {
        Replicas { differ: false, ..self }
    }

    /// Sets what a checkpoint has of hosted lane `at`: what [`Strategy::keep`] gave.
    ///
    /// # Errors
    /// [`Error::Damaged`] for what does not fit.
    pub fn restore(&mut self, at: usize, table: u16, bytes: &[u8]) -> Result<()> {
        let wrong =
            || Error::Damaged(format!("checkpoint: {} bytes for table {table} of a lane", bytes.len()));
        let own = self.own.get_mut(at).ok_or_else(wrong)?;
        let tables = own.tables.len();
        match own.tables.get_mut(usize::from(table)) {
            Some(storage) if storage.bytes().len() == bytes.len() => {
                storage.bytes_mut().copy_from_slice(bytes)
            }
            None if usize::from(table) == tables => {
                own.kept = bytes.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
            }
            _ => return Err(wrong()),
        }
        Ok(())
    }

    /// Lanes were lost, and letters on their way: hosted lane `at` goes on from its own state, or, if `is_copy`, from that of another.
    pub fn renew(&mut self, at: usize, is_copy: bool) {
        if let Some(own) = self.own.get_mut(at) {
            self.agree.renew(&mut own.kept, is_copy);
        }
    }

    /// Has the model see the tables of hosted lane `at`.
    fn show(&mut self, params: &mut Params, at: usize) {
        if self.shown == Some(at) {
            return;
        }
        self.put_away(params);
        for (replica, own) in params.replicas.iter_mut().zip(&mut self.own[at].tables) {
            let nothing = Storage::zeroed(replica.spec.element, 0);
            replica.values = std::mem::replace(own, nothing);
        }
        self.shown = Some(at);
    }

    /// Takes back the tables that the model sees.
    fn put_away(&mut self, params: &mut Params) {
        let Some(at) = self.shown.take() else { return };
        for (replica, own) in params.replicas.iter_mut().zip(&mut self.own[at].tables) {
            std::mem::swap(&mut replica.values, own);
        }
    }

    /// Has the strategy do something with all lanes here.
    fn with_all<T>(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        work: impl FnOnce(&mut dyn Agree, &mut Flock, &mut [Replica]) -> Result<T>,
    ) -> Result<T> {
        self.put_away(params);
        let first = self.first;
        let Replicated { parameters, gradient } = self.tables;
        let mut replicas = Vec::with_capacity(self.own.len());
        for (at, own) in self.own.iter_mut().enumerate() {
            let tables = own.tables.get_disjoint_mut([parameters, gradient]);
            let Ok([Storage::F32(parameters), Storage::F32(gradient)]) = tables else {
                return Err(Error::Usage("replicas have two tables of f32: parameters and gradient".into()));
            };
            let parameters = &mut parameters.as_mut_slice()[..self.widths[0]];
            let gradient = &mut gradient.as_mut_slice()[..self.widths[1]];
            replicas.push(Replica { lane: first + at, parameters, gradient, kept: &mut own.kept });
        }
        let mut flock = Flock {
            comm,
            hosting: &self.hosting,
            post: &mut self.post,
            seed: self.seed,
            format: self.format,
        };
        work(&mut *self.agree, &mut flock, &mut replicas)
    }

    /// The mean of table `table` of all lanes; the numbers themselves, to the bit, where all are the same.
    fn mean(&mut self, comm: &mut Comm, table: usize) -> Result<Storage> {
        let mut all = Folder::new(self.hosting.lanes());
        let mut length = 0;
        for (at, own) in self.own.iter().enumerate() {
            let values = f32::slot(&own.tables[table]).map_or(&[][..], |lines| lines.as_slice());
            length = values.len();
            let wide: Vec<f64> = values.iter().map(|value| f64::from(*value)).collect();
            all.push(Node::leaf(self.first + at), Buffer::from(&wide[..]), add);
        }
        let lanes = self.hosting.lanes();
        let mean = comm.all_reduce_tree::<f64>(all.into_parts(), lanes, length, Op::Mean)?;
        let mean = mean.slice::<f64>(0, length).unwrap_or_default();
        let narrow: Vec<f32> = mean.iter().map(|value| *value as f32).collect();
        Ok(Storage::from_buffer(Type::F32, Buffer::from(&narrow[..])))
    }

    /// Notes how far the lanes here are from `mean`.
    fn measure(&mut self, mean: &Storage) {
        for own in &self.own {
            let [apart, size] = own.tables[self.tables.parameters].distance(mean).unwrap_or_default();
            let seen = self.post.report.merge_error.entry(REPLICAS.into()).or_default();
            *seen = (seen.0 + apart / size.max(f64::MIN_POSITIVE), seen.1 + 1);
        }
    }
}

impl Strategy for Replicas {
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        let Some((lane, clock)) = lanes.slowest() else { return Ok(Task::Reached) };
        if self.worked == self.own.len() {
            let step = clock.checked_sub(self.rounds + 1);
            if let (0, Some(step)) = (self.ended, step) {
                self.with_all(comm, params, |agree, flock, all| agree.gradients(flock, step, all))?;
            }
            if let Some(sums) = self.own.get_mut(self.ended).map(|own| own.sums.take()) {
                self.show(params, self.ended);
                self.ended += 1;
                return Ok(Task::EndClock(sums.unwrap_or_default()));
            }
            if let Some(step) = step {
                self.with_all(comm, params, |agree, flock, all| agree.parameters(flock, step, all))?;
            }
            (self.worked, self.ended) = (0, 0);
        }
        if let Some(race) = self.race.as_mut().filter(|_| clock >= self.rounds && self.worked == 0)
            && race.look(comm, self.hosting.workers(), clock, until)?
        {
            self.post.report.left_out += lanes.clocks.iter().map(|clock| until - clock).sum::<u64>();
            return Ok(Task::LeaveOut(until));
        }
        if clock >= until {
            return Ok(Task::Reached);
        }
        if let Some(backup) = &mut self.backup {
            if clock > self.rounds && self.worked > 0 && backup.is_over(comm, clock + 1)? {
                // The optimisers of all lanes are told the same.
                let sums = self.own.iter().find_map(|own| own.sums.clone());
                let left = self.own.iter_mut().filter(|own| own.sums.is_none());
                self.post.report.left_out += left.map(|own| own.sums.clone_from(&sums)).count() as u64;
                self.worked = self.own.len();
                return Ok(Task::LeaveOut(clock + 1));
            }
            // Another lane is first each time, so that no data are always left out.
            let lane = backup.next(lanes, clock);
            self.show(params, lane - lanes.hosted.start);
            return Ok(Task::Work { lane, row_block: 0, clock, visit: None });
        }
        self.show(params, lane - lanes.hosted.start);
        Ok(Task::Work { lane, row_block: 0, clock, visit: None })
    }

    fn ahead<'a>(&'a mut self, comm: &'a mut Comm) -> Option<Ahead<'a>> {
        let all_sum = !self.differ && self.backup.is_none();
        (all_sum && self.post.in_pieces).then_some(Ahead { comm, sums: &mut self.post.ahead })
    }

    fn wrote(
        &mut self,
        comm: &mut Comm,
        _: &mut Params,
        lane: usize,
        clock: u64,
        done: Option<Sums>,
    ) -> Result<()> {
        if done.is_some() {
            self.own[lane - self.first].sums = done;
            self.worked += 1;
        }
        match &self.backup {
            Some(_) if self.worked == self.own.len() => tell(comm, self.hosting.workers(), clock + 1),
            _ => Ok(()),
        }
    }

    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, _: Whole) -> Result<()> {
        self.with_all(comm, params, settle)?;
        for (replica, own) in params.replicas.iter_mut().zip(&self.own[0].tables) {
            replica.values.clone_from(own);
        }
        for (table, replica) in params.replicas.iter_mut().enumerate() {
            if replica.spec.saved && replica.spec.element == Type::F32 {
                replica.values = self.mean(comm, table)?;
            }
        }
        if self.differ && clock > self.rounds {
            self.measure(&params.replicas[self.tables.parameters].values);
        }
        self.post.meetings += 1;
        self.race.iter_mut().for_each(Race::begin);
        let bytes = |own: &Own| {
            own.tables.iter().map(|table| table.bytes().len()).sum::<usize>() + 4 * own.kept.len()
        };
        self.post.report.held_bytes = self.own.iter().map(bytes).sum();
        Ok(())
    }

    fn keep(&self, lane: usize) -> Kept<'_> {
        let Some(own) = self.own.get(lane - self.first).filter(|_| self.differ) else {
            return Kept::default();
        };
        let tables = own.tables.iter().enumerate().filter(|(table, _)| *table != self.tables.gradient);
        let mut carries: Vec<(u16, &[u8])> =
            tables.map(|(table, storage)| (table as u16, storage.bytes())).collect();
        carries.push((own.tables.len() as u16, bytemuck::cast_slice(&own.kept)));
        Kept { carries, ..Kept::default() }
    }

    fn break_off(&mut self, params: &mut Params, lanes: &Lanes) -> Option<Vec<Stage>> {
        self.put_away(params);
        self.differ = true;
        let (_, clock) = lanes.slowest()?;
        // Of a clock that not all lanes here have done, nothing but gradients is there.
        let is_whole = self.worked == self.own.len();
        let done = clock - u64::from(is_whole && clock > 0);
        let stage = |at| match is_whole && at < self.ended {
            true => Stage { clock: done + 1, has_agreed: false, sums: self.post.sums },
            false => Stage { clock: done, has_agreed: true, sums: self.post.sums },
        };
        Some((0..self.own.len()).map(stage).collect())
    }

    fn report(&self) -> &Report {
        &self.post.report
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Axis, Replica as Table, TableSpec};
    use dunlin_comm::Cluster;

    /// Says how long the arrays are, and whether it was asked in the middle of a step.
    struct Looks;

    impl Agree for Looks {
        fn gradients(&mut self, _: &mut Flock, step: u64, replicas: &mut [Replica]) -> Result<()> {
            for replica in replicas {
                assert_eq!((replica.parameters.len(), replica.gradient.len()), (18, 20), "without padding");
                assert_eq!(replica.gradient[19], step as f32, "of this step");
            }
            Ok(())
        }
    }

    #[test]
    fn strategies_see_the_numbers_of_all_lanes_and_no_padding() {
        let table = |name, width| Table::new(TableSpec::new(name, 1, width).axis(Axis::Whole), false);
        let run = |comm: &mut Comm| -> Result<()> {
            let replicas = vec![table("parameters", 18), table("gradient", 20)];
            let mut params = Params { replicas, lanes: 3 };
            let mut lanes = Lanes::new(Hosting::even(3, 1), 0, 0);
            let tables = Replicated { parameters: 0, gradient: 1 };
            let mut strategy = Replicas::new(Box::new(Looks), tables, &params, &lanes, 1);
            let mut worked = Vec::new();
            loop {
                match strategy.next(comm, &mut params, &lanes, 4)? {
                    Task::Work { lane, clock, .. } => {
                        *params.table_mut::<f32>(1).at_mut(0, 19) = clock as f32;
                        params.table_mut::<f32>(0).row_mut(0)[0] += lane as f32;
                        strategy.wrote(comm, &mut params, lane, clock, Some(Sums::default()))?;
                        *lanes.clock_mut(lane) += 1;
                        worked.push((clock, lane));
                    }
                    Task::EndClock(_) => {}
                    _ => break,
                }
            }
            strategy.meet(comm, &mut params, 4, Whole::Everywhere)?;
            assert_eq!(params.table::<f32>(0).row(0)[0], 4.0, "the mean of 0, 4 and 8");
            assert_eq!(worked, (0..12).map(|at| (at / 3, at as usize % 3)).collect::<Vec<_>>());
            Ok(())
        };
        let failed = |error: Error| dunlin_comm::Error::Body(error.to_string());
        Cluster::Threads(1).run_closure(|comm| run(comm).map_err(failed)).unwrap();
    }
}
