//! Sequences the rounds of scheduled coordinate descent. Several rounds may be in flight at once, which hides
//! the latency of their reductions.

use super::independence::{Candidates, Independence};
use super::{Change, Pair, Plan, Scheduler};
use std::collections::VecDeque;

/// The work that a round requests from every block.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Round {
    /// The round number, which equals its clock.
    pub number: u64,
    /// The variables whose partial sums are requested.
    pub picks: Vec<u32>,
    /// The requested column products, for the candidates of later rounds.
    pub pairs: Vec<Pair>,
}

/// The state machine that decides which variables each round updates, which column products it requests, and
/// when the next round may start.
///
/// At depth d, d rounds are in flight, so the partial sums of a round lack the changes of the d − 1 rounds
/// before it. A round's candidates are drawn d rounds earlier, so that their products are reduced with the
/// partial sums of that earlier round. The pipeline drains at regular intervals, so that the run can stop;
/// the rounds between two such points form a *segment* ([`Plan::segment_clocks`]).
#[derive(Debug)]
pub struct Pipeline {
    plan: Plan,
    scheduler: Scheduler,
    independence: Option<Independence>,
    /// Candidates of upcoming rounds.
    upcoming: VecDeque<Candidates>,
    /// Rounds in flight, oldest first.
    in_flight: VecDeque<Round>,
}

impl Pipeline {
    /// Creates the pipeline of a run with `seed`. `state` comes from [`Pipeline::save`], or is all zeros.
    pub fn new(plan: &Plan, seed: u64, state: &[[f64; 2]]) -> Pipeline {
        let mut scheduler = Scheduler::new(plan, seed);
        scheduler.load(state);
        Pipeline {
            plan: plan.clone(),
            scheduler,
            independence: plan.theta.map(|theta| Independence::new(theta, plan.variables)),
            upcoming: VecDeque::new(),
            in_flight: VecDeque::new(),
        }
    }

    /// Returns the number of rounds in flight.
    pub fn rounds_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the maximum number of rounds that may be in flight when round `number` starts.
    pub fn max_in_flight(&self, number: u64) -> usize {
        let position = number % self.plan.segment_clocks() as u64;
        let waits_for_first = self.independence.is_some() && position == 1;
        if position == 0 || waits_for_first { 0 } else { self.plan.depth - 1 }
    }

    /// Starts round `number`, which must be the next one.
    pub fn begin(&mut self, number: u64) -> &Round {
        let round = match self.independence {
            Some(_) => self.begin_with_correlation_check(number),
            None => {
                let busy: Vec<&[u32]> = self.in_flight.iter().map(|round| &round.picks[..]).collect();
                let picks = self.scheduler.draw(number, self.plan.want, &busy);
                Round { number, picks, pairs: Vec::new() }
            }
        };
        self.in_flight.push_back(round);
        &self.in_flight[self.in_flight.len() - 1]
    }

    fn begin_with_correlation_check(&mut self, number: u64) -> Round {
        let segment_clocks = self.plan.segment_clocks() as u64;
        let (position, depth) = (number % segment_clocks, self.plan.depth as u64);
        let picks = if position == 0 { Vec::new() } else { self.choose(number) };
        let to_draw = match position {
            0 => number + 1..number + 1 + depth.min(segment_clocks - 1),
            _ if position + depth < segment_clocks => number + depth..number + depth + 1,
            _ => 0..0,
        };
        let mut pairs = Vec::new();
        for future_round in to_draw {
            self.draw(future_round, &picks, &mut pairs);
        }
        Round { number, picks, pairs }
    }

    /// Draws the candidates of round `future_round`, and appends the products that they need to `pairs`.
    fn draw(&mut self, future_round: u64, picks: &[u32], pairs: &mut Vec<Pair>) {
        let Some(independence) = &self.independence else { return };
        let mut busy: Vec<&[u32]> = self.upcoming.iter().map(|upcoming| &upcoming.variables[..]).collect();
        busy.push(picks);
        let variables = self.scheduler.draw(future_round, self.plan.candidates, &busy);
        let earlier_candidates =
            self.upcoming.iter().flat_map(|upcoming| upcoming.variables.iter().copied()).collect();
        let candidates = independence.look_up(future_round, variables, earlier_candidates, pairs);
        self.upcoming.push_back(candidates);
    }

    /// Picks the variables of round `number` from its candidates, preferring overdue ones and then those with
    /// the largest changes.
    fn choose(&mut self, number: u64) -> Vec<u32> {
        let (Some(independence), Some(candidates)) = (&self.independence, self.upcoming.pop_front()) else {
            return Vec::new();
        };
        assert_eq!(candidates.round, number);
        let variables = &candidates.variables;
        let precedences: Vec<_> =
            variables.iter().map(|variable| self.scheduler.precedence(*variable)).collect();
        let mut order: Vec<usize> = (0..variables.len()).collect();
        let urgency = |position: usize| precedences[position].0;
        let last_change = |position: usize| precedences[position].1;
        order.sort_by(|a, b| {
            urgency(*b).cmp(&urgency(*a)).then_with(|| last_change(*b).total_cmp(&last_change(*a)))
        });
        let busy = |variable: u32| self.in_flight.iter().any(|round| round.picks.contains(&variable));
        let picked = independence.choose(&candidates, &order, self.plan.want, busy);
        let mut is_picked = vec![false; variables.len()];
        picked.iter().for_each(|position| is_picked[*position] = true);
        let skipped =
            order.iter().filter(|position| !is_picked[**position]).map(|position| variables[*position]);
        self.scheduler.record_skipped(number, skipped);
        picked.into_iter().map(|position| variables[position]).collect()
    }

    /// Returns the oldest round in flight.
    pub fn oldest(&self) -> Option<&Round> {
        self.in_flight.front()
    }

    /// Finishes the oldest round in flight, given the products of its pairs and the changes of its picks.
    pub fn end(&mut self, products: &[f64], changes: &[Change]) {
        let Some(round) = self.in_flight.pop_front() else { return };
        self.scheduler.record_changes(changes);
        let Some(independence) = &mut self.independence else { return };
        independence.record_squared_norms(&round.pairs, products);
        let off_diagonal = round.pairs.iter().zip(products).filter(|((left, right), _)| left != right);
        let products: Vec<f64> = off_diagonal.map(|(_, product)| *product).collect();
        let segment_clocks = self.plan.segment_clocks() as u64;
        let min_offset = if round.number.is_multiple_of(segment_clocks) { 1 } else { self.plan.depth as u64 };
        let max_offset = self.plan.depth as u64;
        let mut rest = &products[..];
        for candidates in &mut self.upcoming {
            if (min_offset..=max_offset).contains(&(candidates.round - round.number)) {
                rest = independence.record_correlations(candidates, rest);
            }
        }
    }

    /// Returns the state to checkpoint, as [`Scheduler::rows`] rows of two values. No round may be in flight.
    pub fn save(&self) -> Vec<[f64; 2]> {
        self.scheduler.save()
    }
}
