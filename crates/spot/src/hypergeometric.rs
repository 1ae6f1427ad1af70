//! Exact probabilities for sampling machines without replacement.

/// A calculator of hypergeometric probabilities. It uses log-factorials to avoid overflow.
#[derive(Clone, Debug)]
pub struct Hypergeometric {
    ln_factorial: Vec<f64>,
}

impl Hypergeometric {
    /// Creates a calculator for up to `machines` machines.
    pub fn new(machines: u32) -> Hypergeometric {
        let mut ln_factorial = vec![0.0; machines as usize + 1];
        for n in 1..ln_factorial.len() {
            ln_factorial[n] = ln_factorial[n - 1] + (n as f64).ln();
        }
        Hypergeometric { ln_factorial }
    }

    fn ln_choose(&self, n: u32, k: u32) -> f64 {
        let ln_factorial_of = |n: u32| self.ln_factorial[n as usize];
        ln_factorial_of(n) - ln_factorial_of(k) - ln_factorial_of(n - k)
    }

    /// Returns the probability that exactly k = `successes` of `drawn` machines, sampled uniformly from
    /// `total`, are among `marked` given machines: C(marked, k) C(total - marked, drawn - k) / C(total,
    /// drawn).
    ///
    /// # Examples
    /// ```
    /// let table = dunlin_spot::hypergeometric::Hypergeometric::new(10);
    /// assert!((table.pmf(4, 2, 1, 1) - 0.5).abs() < 1e-12); // One draw from four, two of them marked.
    /// assert_eq!(table.pmf(4, 2, 1, 2), 0.0);
    /// ```
    pub fn pmf(&self, total: u32, marked: u32, drawn: u32, successes: u32) -> f64 {
        if successes > marked
            || successes > drawn
            || drawn > total
            || marked > total
            || drawn - successes > total - marked
        {
            return 0.0;
        }
        let ln = self.ln_choose(marked, successes) + self.ln_choose(total - marked, drawn - successes)
            - self.ln_choose(total, drawn);
        ln.exp()
    }

    /// Returns the probability that uniform preemptions among `stages` stages of `size` machines follow the
    /// pattern `parts`: any one stage loses `parts[0]` machines, another `parts[1]`, and so on, and the rest
    /// lose none.
    ///
    /// With m_j the number of stages that lose j machines, for j = 0, 1, ..., the probability is
    ///
    /// ```text
    /// stages! / (product of m_j!) x (product of C(size, part)) / C(size x stages, sum of parts)
    /// ```
    ///
    /// # Examples
    /// ```
    /// let table = dunlin_spot::hypergeometric::Hypergeometric::new(10);
    /// // Two of four machines, in different stages.
    /// assert!((table.pattern_probability(2, 2, &[1, 1]) - 2.0 / 3.0).abs() < 1e-12);
    /// ```
    pub fn pattern_probability(&self, size: u32, stages: u32, parts: &[u32]) -> f64 {
        let drawn: u32 = parts.iter().sum();
        if parts.len() > stages as usize || parts.iter().any(|&part| part > size) {
            return 0.0;
        }
        let stages_losing = |j: u32| parts.iter().filter(|&&part| part == j).count();
        let unaffected = stages as usize - parts.iter().filter(|&&part| part > 0).count();
        let ln_repeats = (1..=drawn).map(|j| self.ln_factorial[stages_losing(j)]).sum::<f64>()
            + self.ln_factorial[unaffected];
        let ln_choices: f64 = parts.iter().map(|&part| self.ln_choose(size, part)).sum();
        (self.ln_factorial[stages as usize] - ln_repeats + ln_choices - self.ln_choose(size * stages, drawn))
            .exp()
    }

    /// Returns the probability that no stage exceeds its limit when `drawn` of `total` machines are preempted
    /// uniformly. `stages` yields (machines in the stage, maximum it may lose); the remaining machines have
    /// no limit.
    ///
    /// Conditional on the earlier stages, the number of preemptions in each stage is hypergeometric.
    pub fn probability_within_limits(
        &self,
        total: u32,
        drawn: u32,
        stages: impl Iterator<Item = (u32, u32)>,
    ) -> f64 {
        let mut unvisited = total; // Machines not yet visited.
        // Distribution of the number of preemptions in the stages visited so far.
        let mut by_victims = vec![0.0; drawn as usize + 1];
        by_victims[0] = 1.0;
        for (size, limit) in stages {
            let mut next = vec![0.0; drawn as usize + 1];
            for (victims, &probability) in by_victims.iter().enumerate().filter(|(_, p)| **p > 0.0) {
                let remaining = drawn - victims as u32;
                for lost in 0..=limit.min(size).min(remaining) {
                    next[victims + lost as usize] += probability * self.pmf(unvisited, size, remaining, lost);
                }
            }
            by_victims = next;
            unvisited -= size;
        }
        by_victims.iter().sum()
    }
}
