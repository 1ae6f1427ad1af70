//! Parallel tasks whose results are consumed in order, within bounded memory.

use crate::{Error, Result};
use std::sync::mpsc::sync_channel;

/// A callback that receives one result of a task.
pub type Emit<'a, T> = &'a mut dyn FnMut(T) -> Result<()>;

/// Returns the number of CPU cores that this process may use.
pub fn available_threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Runs `produce` for each of `tasks` tasks on up to `threads` threads, and passes the results to `consume` on the
/// calling thread, in the order of a serial run. A thread waits while `backlog` of its results are unconsumed.
///
/// # Errors
/// Returns the error that a serial run would return first, or [`Error::Io`] if a thread cannot be started.
pub fn map_in_order<T: Send>(
    tasks: usize,
    (threads, backlog): (usize, usize),
    produce: &(dyn Fn(usize, Emit<T>) -> Result<()> + Sync),
    consume: Emit<T>,
) -> Result<()> {
    let threads = threads.min(tasks);
    if threads <= 1 {
        return (0..tasks).try_for_each(|task| produce(task, consume));
    }
    let stopped = || Error::Interrupted("a worker thread has stopped".into());
    std::thread::scope(|scope| {
        let mut receivers = Vec::new();
        for thread in 0..threads {
            // `Ok(None)` ends a task. Sending fails once the consumer has returned.
            let (sender, receiver) = sync_channel(backlog);
            let work = move || {
                for task in (thread..tasks).step_by(threads) {
                    let outcome =
                        produce(task, &mut |result| sender.send(Ok(Some(result))).map_err(|_| stopped()));
                    if sender.send(outcome.map(|()| None)).is_err() {
                        return;
                    }
                }
            };
            std::thread::Builder::new()
                .spawn_scoped(scope, work)
                .map_err(Error::io("cannot start a thread"))?;
            receivers.push(receiver);
        }
        for receiver in receivers.iter().cycle().take(tasks) {
            while let Some(result) = receiver.recv().map_err(|_| stopped())?? {
                consume(result)?;
            }
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_and_the_first_error_arrive_in_serial_order() {
        for threads in [1, 3] {
            let produce = |task: usize, emit: Emit<usize>| {
                (0..task).try_for_each(|_| emit(task))?;
                if task < 4 { Ok(()) } else { Err(Error::Data(task.to_string())) }
            };
            let mut results = Vec::new();
            let outcome = map_in_order(50, (threads, 1), &produce, &mut |result| {
                results.push(result);
                Ok(())
            });
            assert_eq!(outcome.unwrap_err().to_string(), "4");
            assert_eq!(results, [1, 2, 2, 3, 3, 3, 4, 4, 4, 4]);
        }
    }
}
