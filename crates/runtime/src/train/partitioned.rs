//! The choice between the two ways in which the processes of a run load its data.
//!
//! With *partitioned* loading, each rank parses a part of the input and keeps only its own blocks. With
//! *replicated* loading, each rank reads all of it. Both give the same blocks. Replicated loading is used for
//! small inputs, for formats that cannot be split and for runs that start from a parent model.

use super::input::Loader;
use super::input_files::mismatch;
use super::validation::Validation;
use crate::console::log_line;
use crate::control::RunControl;
use crate::loading::{LoadingMode, Manifests};
use dunlin::Result;
use dunlin::comm::Comm;
use dunlin::data::distributed::{FileSet, Group, Inputs};
use dunlin::loading::{is_worth_splitting, with_group};
use dunlin::run::Run;
use dunlin::train::Source;

/// The training and test files of all hosts.
pub(super) struct InputFiles {
    train: FileSet,
    test: Option<FileSet>,
}

impl InputFiles {
    /// Lists the files of `run`, or only those in `manifests`. Returns `None` unless all of its data are in files.
    pub(super) fn list(run: &Run, manifests: Option<&Manifests>, group: Group) -> Result<Option<InputFiles>> {
        let Some(train) = FileSet::list(&run.train, manifests.map(|manifests| &manifests.train), group)?
        else {
            return Ok(None);
        };
        let Some(test) = &run.test else { return Ok(Some(InputFiles { train, test: None })) };
        let test = FileSet::list(test, manifests.and_then(|manifests| manifests.test.as_ref()), group)?;
        Ok(test.map(|test| InputFiles { train, test: Some(test) }))
    }

    /// Lists the files of `run` for `threads` threads of this process. Returns `None` unless they should be split.
    pub(super) fn list_for_threads(run: &Run, threads: usize) -> Result<Option<InputFiles>> {
        Ok(match InputFiles::list(run, None, Group::single())? {
            Some(files) if files.should_split(run, Group::single())? => Some(InputFiles {
                train: files.train.shared_by(threads),
                test: files.test.map(|test| test.shared_by(threads)),
            }),
            _ => None,
        })
    }

    fn should_split(&self, run: &Run, group: Group) -> Result<bool> {
        let mut should_split = run.parent().is_none() && is_worth_splitting(self.sets());
        for set in self.sets() {
            should_split = should_split && set.is_splittable(&run.read, group)?;
        }
        Ok(should_split)
    }

    fn manifests(&self) -> Manifests {
        Manifests { train: self.train.manifest(), test: self.test.as_ref().map(FileSet::manifest) }
    }

    fn sets(&self) -> impl Iterator<Item = &FileSet> + Clone {
        std::iter::once(&self.train).chain(&self.test)
    }

    pub(super) fn inputs(&self) -> (Inputs<'_>, Option<Inputs<'_>>) {
        (Inputs::Files(&self.train), self.test.as_ref().map(Inputs::Files))
    }
}

/// Loads this rank's part of the data, or returns `None` if loading is replicated. `previous` is this process's
/// source before a restart. All ranks must call this.
pub(super) fn load(
    loader: Loader,
    comm: &mut Comm,
    previous: Option<&Source>,
    validation: Option<&Validation>,
    control: &RunControl,
) -> Result<Option<Source>> {
    let (run, local_mode) = (loader.run, control.validation().loading_mode.clone());
    let agreed_mode = with_group(comm, run, |group| {
        group.all_reduce(local_mode, |first, later| *first = first.take().or(later))
    })?;
    let (mode, files) = match agreed_mode {
        Some(mode) => (mode, None),
        None => with_group(comm, run, |group| choose_mode(loader, validation, group))?,
    };
    control.validation().loading_mode = Some(mode.clone());
    let LoadingMode::Partitioned(manifests) = mode else { return Ok(None) };
    files.iter().try_for_each(|files| check_copies(files, comm, run, validation))?;
    validation.map_or(Ok(()), |validation| validation.check_partitioned(comm, run, &manifests))?;
    previous.inspect(|previous| previous.forget_lanes());
    let files = match files {
        Some(files) => files,
        None => {
            if let Some(restored) = with_group(comm, run, |group| loader.restore_part(previous, group))? {
                return Ok(Some(restored));
            }
            if comm.rank() == 0 {
                log_line(
                    "dunlin: reading the input files again, because the remaining workers lack a copy of some data",
                );
            }
            let files = with_group(comm, run, |group| InputFiles::list(run, Some(&manifests), group))?;
            let files = files.ok_or_else(|| mismatch("training", &run.train))?;
            check_copies(&files, comm, run, validation)?;
            let warnings =
                files.sets().zip(manifests.iter()).filter_map(|(set, old)| set.replacement_warning(old));
            warnings.for_each(|warning| warn_about_files(comm.rank(), validation, &warning));
            files
        }
    };
    with_group(comm, run, |group| loader.load_part(&files, group)).map(Some)
}

/// Decides how a new run loads its data, and returns its files if that is in parts.
fn choose_mode(
    Loader { run, resumed, log_format, .. }: Loader,
    validation: Option<&Validation>,
    group: Group,
) -> Result<(LoadingMode, Option<InputFiles>)> {
    let warn = |warning: String| warn_about_files(group.rank(), validation, &warning);
    validation.map_or(Ok(()), Validation::check_no_partitions_lost)?;
    let files = InputFiles::list(run, None, group)?;
    // The fingerprint of a resumed run shows whether its data is complete.
    if let Some(validation) = validation.filter(|_| resumed.is_none_or(str::is_empty)) {
        for set in files.iter().flat_map(InputFiles::sets) {
            validation.check_distinct_partitions(set)?;
            match validation.check_absent_hosts(run, set, group.size())? {
                Some(warning) => warn(warning),
                None if log_format && set.depends_on_hosts() && validation.has_absent_ranks(group.size()) => {
                    log_line(&format!(
                        "dunlin: using the {}; hosts that join later cannot add parts",
                        set.describe()
                    ));
                }
                None => {}
            }
        }
    }
    match files {
        Some(files) if files.should_split(run, group)? => {
            files.sets().try_for_each(|set| set.check_tables(group).map(drop))?;
            files.sets().filter_map(FileSet::empty_host_warning).for_each(warn);
            Ok((LoadingMode::Partitioned(files.manifests()), Some(files)))
        }
        files => Ok((LoadingMode::Replicated(files.as_ref().map(InputFiles::manifests)), None)),
    }
}

/// Logs a warning about the files of the hosts. Partitions from Python may be empty, and a restarted rank writes them again.
fn warn_about_files(rank: usize, validation: Option<&Validation>, warning: &str) {
    if rank == 0 && !validation.is_some_and(|validation| validation.needs_partitions) {
        log_line(&format!("dunlin: warning: {warning}"));
    }
}

/// Rejects a rank whose copy of a file differs from that of a lower rank. All ranks must call this.
fn check_copies(
    files: &InputFiles,
    comm: &mut Comm,
    run: &Run,
    validation: Option<&Validation>,
) -> Result<()> {
    for (what, set) in ["training data", "test data"].into_iter().zip(files.sets()) {
        let Some(error) = with_group(comm, run, |group| set.find_differing_copy(what, group))? else {
            continue;
        };
        return Err(match validation {
            Some(validation) => validation.reject(comm, error),
            None => error,
        });
    }
    Ok(())
}
