//! Ranks that a launcher has started: what the variables of Slurm, MPI, Kubernetes, torchrun and `dunlin run -n` say of them.

/// Or what is wrong, and what is wanted.
type Result<T> = std::result::Result<T, String>;

/// This process as one of several that were started together.
#[derive(Clone, Debug, PartialEq)]
pub struct Started {
    /// Who has told.
    pub by: &'static str,
    /// Which of them it is.
    pub rank: usize,
    /// How many there are.
    pub ranks: usize,
    /// Where rank 0 can listen, `host:port`.
    pub address: String,
}

/// What a variable holds.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Variables of a launcher.
struct Launcher {
    name: &'static str,
    rank: &'static str,
    ranks: &'static str,
    /// How many ranks, or hosts, there are here, and of how many: if the same, all are on this host.
    here: [&'static str; 2],
    /// The same for all ranks of a run, and another for each run.
    run: &'static str,
}

/// The most explicit first: a script may set the first pair under any of the others.
const LAUNCHERS: &[Launcher] = &[
    Launcher {
        name: "the environment",
        rank: "RANK",
        ranks: "WORLD_SIZE",
        here: ["LOCAL_WORLD_SIZE", "WORLD_SIZE"],
        run: "TORCHELASTIC_RUN_ID",
    },
    Launcher {
        name: "Slurm",
        rank: "SLURM_PROCID",
        // Which srun alone sets: a batch script is one process, and has the others too.
        ranks: "SLURM_STEP_NUM_TASKS",
        here: ["SLURM_STEP_NUM_NODES", ""],
        run: "SLURM_JOB_ID",
    },
    Launcher {
        name: "Open MPI",
        rank: "OMPI_COMM_WORLD_RANK",
        ranks: "OMPI_COMM_WORLD_SIZE",
        here: ["OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_COMM_WORLD_SIZE"],
        run: "PMIX_NAMESPACE",
    },
    Launcher {
        name: "MPI",
        rank: "PMI_RANK",
        ranks: "PMI_SIZE",
        here: ["MPI_LOCALNRANKS", "PMI_SIZE"],
        run: "PMI_JOBID",
    },
];

/// Ports that are chosen by the name of a run begin here. Systems give those from 32768 on to connections.
const FIRST_PORT: u64 = 20_000;
const PORTS: u64 = 10_000;

/// As whom this process was started; `None` if no launcher has told.
///
/// # Errors
/// A text that names the variable that is needed and is missing, or holds something else.
pub fn started() -> Result<Option<Started>> {
    find(&|name| std::env::var(name).ok().filter(|text| !text.is_empty()))
}

fn find(variable: Variables) -> Result<Option<Started>> {
    let is_set =
        |launcher: &&Launcher| variable(launcher.rank).is_some() && variable(launcher.ranks).is_some();
    let Some(launcher) = LAUNCHERS.iter().find(is_set) else { return Ok(None) };
    let by = launcher.name;
    let rank = number(variable, launcher.rank)?.unwrap_or(0);
    let ranks = number(variable, launcher.ranks)?.unwrap_or(1);
    if rank >= ranks {
        let name = launcher.rank;
        return Err(format!("{name}={rank}: there are {ranks} ranks, counted from 0"));
    }
    let [here, all] = launcher.here;
    let all = if all.is_empty() { Some(1) } else { number(variable, all)? };
    let is_one_host = ranks == 1 || number(variable, here)?.is_some_and(|here| Some(here) == all);
    let nodes = ["SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST"].iter().find_map(|name| variable(name));
    let host = match (variable("MASTER_ADDR"), nodes) {
        (Some(host), _) => host,
        (None, _) if is_one_host => "127.0.0.1".into(),
        (None, Some(nodes)) if by == "Slurm" => first_of(&nodes),
        (None, _) => {
            let text = "which host rank 0 is on is not said; set MASTER_ADDR to its name for all ranks";
            return Err(format!("{by}: {text}"));
        }
    };
    let port = match (number(variable, "MASTER_PORT")?, variable(launcher.run)) {
        // torchrun itself listens there.
        (Some(port), _) => {
            port + usize::from(variable("TORCHELASTIC_USE_AGENT_STORE").as_deref() == Some("True"))
        }
        (None, Some(run)) => (FIRST_PORT + digest(&run) % PORTS) as usize,
        (None, None) => FIRST_PORT as usize,
    };
    Ok(Some(Started { by, rank, ranks, address: format!("{host}:{port}") }))
}

fn number(variable: Variables, name: &str) -> Result<Option<usize>> {
    let Some(text) = variable(name) else { return Ok(None) };
    let wrong = |_| format!("{name}={text}: a whole number is wanted, as launchers set it");
    text.trim().parse().map(Some).map_err(wrong)
}

/// The first host of a list as Slurm writes it: `n01` of `n[01-04,07],m3`.
fn first_of(nodes: &str) -> String {
    let (mut host, mut rest) = (String::new(), nodes);
    while let Some(at) = rest.find(['[', ',']) {
        host.push_str(&rest[..at]);
        let Some((range, behind)) = rest[at..].strip_prefix('[').and_then(|range| range.split_once(']'))
        else {
            return host;
        };
        host.extend(range.chars().take_while(char::is_ascii_digit));
        rest = behind;
    }
    host + rest
}

/// A number that names differ in, the same everywhere (FNV-1a).
fn digest(name: &str) -> u64 {
    name.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// What this host is called; empty if the system does not say.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(text: &str) -> Result<Option<Started>> {
        let pairs: Vec<(&str, &str)> =
            text.split_whitespace().filter_map(|pair| pair.split_once('=')).collect();
        find(&|name| pairs.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string()))
    }

    #[test]
    fn launchers_are_understood() {
        for (text, rank, ranks, address) in [
            ("RANK=1 WORLD_SIZE=4 MASTER_ADDR=host-a MASTER_PORT=29500", 1, 4, "host-a:29500"),
            (
                "RANK=1 WORLD_SIZE=4 MASTER_ADDR=a MASTER_PORT=9 TORCHELASTIC_USE_AGENT_STORE=True",
                1,
                4,
                "a:10",
            ),
            ("RANK=0 WORLD_SIZE=2 LOCAL_WORLD_SIZE=2 MASTER_PORT=7", 0, 2, "127.0.0.1:7"),
            (
                "SLURM_PROCID=3 SLURM_NTASKS=8 SLURM_STEP_NUM_TASKS=4 SLURM_STEP_NODELIST=n[07-09] MASTER_PORT=7",
                3,
                4,
                "n07:7",
            ),
            (
                "SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=2 SLURM_STEP_NUM_NODES=1 SLURM_JOB_NODELIST=n1 MASTER_PORT=7",
                0,
                2,
                "127.0.0.1:7",
            ),
            (
                "OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_LOCAL_SIZE=2",
                1,
                2,
                "127.0.0.1:20000",
            ),
        ] {
            let found = told(text).unwrap().unwrap();
            assert_eq!((found.rank, found.ranks, &*found.address), (rank, ranks, address), "{text}");
        }
        assert_eq!(told("SLURM_PROCID=0 WORLD_SIZE=3").unwrap(), None, "two halves of two launchers");
        assert_eq!(told("SLURM_PROCID=0 SLURM_NTASKS=3").unwrap(), None, "a batch script is alone");
        let [one, other] = ["17", "18"].map(|job| {
            told(&format!("SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=2 SLURM_JOB_NODELIST=n1 SLURM_JOB_ID={job}"))
                .unwrap()
        });
        assert_ne!(one, other, "two jobs on one host");
    }

    #[test]
    fn what_is_missing_or_wrong_is_named() {
        for (text, expected) in [
            ("RANK=x WORLD_SIZE=4", "RANK=x: a whole number"),
            ("RANK=4 WORLD_SIZE=4 MASTER_ADDR=a", "RANK=4: there are 4 ranks"),
            ("PMI_RANK=0 PMI_SIZE=4", "set MASTER_ADDR"),
        ] {
            let error = told(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn the_first_host_of_a_list_is_found() {
        for (nodes, first) in
            [("n1", "n1"), ("n1,m2", "n1"), ("n[01-04,07],m3", "n01"), ("r[2,4]n[5-6].lan", "r2n5.lan")]
        {
            assert_eq!(first_of(nodes), first);
        }
    }
}
