//! Reads the rank, world size and leader address from the environment variables of Slurm, MPI, or any
//! launcher that sets `RANK` and `WORLD_SIZE`, such as torchrun and `dunlin run -n`.

pub use dunlin_os::process::host_name;
use std::net::Ipv6Addr;

/// A result whose error describes the invalid variable and the expected value.
type Result<T> = std::result::Result<T, String>;

/// The position of this process among the ranks that a launcher started.
#[derive(Clone, Debug, PartialEq)]
pub struct LauncherEnv {
    /// The name of the launcher.
    #[doc(alias = "launcher")]
    pub by: &'static str,
    /// The rank of this process.
    pub rank: usize,
    /// The world size.
    pub ranks: usize,
    /// The `host:port` at which rank 0 listens.
    pub address: String,
}

/// A function that looks up an environment variable.
type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The names of the variables that one launcher sets.
struct Launcher {
    name: &'static str,
    rank: &'static str,
    ranks: &'static str,
    /// The number of ranks on this host or, for Slurm, the number of hosts.
    local_count: &'static str,
    /// The variable that has the same value as `local_count` if all ranks are on this host. If this name is
    /// empty, `local_count` is compared with 1.
    total_count: &'static str,
    /// An ID that is shared by all ranks of a run and differs between runs.
    run_id: &'static str,
}

/// The supported launchers, in order of precedence. `RANK` and `WORLD_SIZE` come first, because a script may
/// set them under Slurm or MPI.
const LAUNCHERS: &[Launcher] = &[
    Launcher {
        name: "the environment",
        rank: "RANK",
        ranks: "WORLD_SIZE",
        local_count: "LOCAL_WORLD_SIZE",
        total_count: "WORLD_SIZE",
        run_id: "TORCHELASTIC_RUN_ID",
    },
    Launcher {
        name: "Slurm",
        rank: "SLURM_PROCID",
        // Use the task count of the job step, which only srun sets. A batch script is a single process,
        // although it has the other Slurm variables.
        ranks: "SLURM_STEP_NUM_TASKS",
        local_count: "SLURM_STEP_NUM_NODES",
        total_count: "",
        run_id: "SLURM_JOB_ID",
    },
    Launcher {
        name: "Open MPI",
        rank: "OMPI_COMM_WORLD_RANK",
        ranks: "OMPI_COMM_WORLD_SIZE",
        local_count: "OMPI_COMM_WORLD_LOCAL_SIZE",
        total_count: "OMPI_COMM_WORLD_SIZE",
        run_id: "PMIX_NAMESPACE",
    },
    Launcher {
        name: "MPI",
        rank: "PMI_RANK",
        ranks: "PMI_SIZE",
        local_count: "MPI_LOCALNRANKS",
        total_count: "PMI_SIZE",
        run_id: "PMI_JOBID",
    },
];

/// The first port that can be derived from a run ID. Ephemeral ports start at 32768.
const FIRST_PORT: u16 = 20_000;
const PORT_COUNT: u64 = 10_000;
/// The distance between the ports of consecutive steps of a Slurm job, which may run at the same time. It
/// leaves room for the workers' ports, and is coprime to [`PORT_COUNT`] so that no port repeats early.
const PORTS_PER_STEP: u64 = 101;

/// Reads the launcher's environment variables. Returns `None` if no launcher set them.
///
/// # Errors
/// Returns a message that names the missing or invalid variable.
pub fn from_env() -> Result<Option<LauncherEnv>> {
    detect_launcher(&variable)
}

/// Returns the `host:port` of rank 0 if a launcher reports ranks on several hosts.
pub fn multi_host_leader() -> Option<String> {
    find_multi_host_leader(&variable)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Returns the Slurm step, as `JOB.STEP`, that started this process as `rank` of `ranks`. Returns `None` if
/// the process has its position from elsewhere, in which case its peers may belong to other steps.
pub(crate) fn slurm_step(rank: usize, ranks: usize) -> Option<String> {
    from_env().ok()?.filter(|env| (env.by, env.rank, env.ranks) == ("Slurm", rank, ranks))?;
    let [job, step] = ["SLURM_JOB_ID", "SLURM_STEP_ID"].map(|name| std::env::var(name).ok());
    Some(format!("{}.{}", job?, step?))
}

impl Launcher {
    fn find(lookup: EnvLookup) -> Option<&'static Launcher> {
        LAUNCHERS.iter().find(|launcher| lookup(launcher.rank).is_some() && lookup(launcher.ranks).is_some())
    }

    /// Returns whether all ranks are on this host, or `None` if the launcher does not say.
    fn is_one_host(&self, lookup: EnvLookup) -> Result<Option<bool>> {
        let total =
            if self.total_count.is_empty() { Some(1) } else { parse_variable(lookup, self.total_count)? };
        Ok(parse_variable(lookup, self.local_count)?.map(|local| Some(local) == total))
    }
}

fn find_multi_host_leader(lookup: EnvLookup) -> Option<String> {
    let is_one_host = Launcher::find(lookup)?.is_one_host(lookup).ok()??;
    Some(detect_launcher(lookup).ok()?.filter(|_| !is_one_host)?.address)
}

fn detect_launcher(lookup: EnvLookup) -> Result<Option<LauncherEnv>> {
    let Some(launcher) = Launcher::find(lookup) else { return Ok(None) };
    let launcher_name = launcher.name;
    let rank = parse_variable(lookup, launcher.rank)?.unwrap_or(0);
    let ranks = parse_variable(lookup, launcher.ranks)?.unwrap_or(1);
    if rank >= ranks {
        let name = launcher.rank;
        return Err(format!("invalid {name}={rank}: expected a zero-based rank below {ranks}"));
    }
    let is_one_host = ranks == 1 || launcher.is_one_host(lookup)? == Some(true);
    let nodes = ["SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST"].iter().find_map(|name| lookup(name));
    let host = match (lookup("MASTER_ADDR"), nodes) {
        (Some(host), _) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]"),
        (Some(host), _) => host,
        (None, _) if is_one_host => "127.0.0.1".into(),
        (None, Some(nodes)) if launcher_name == "Slurm" => first_host(&nodes),
        (None, _) => {
            let text = "the host of rank 0 is unknown; set MASTER_ADDR to its name on all ranks";
            return Err(format!("{launcher_name}: {text}"));
        }
    };
    let port = leader_port(launcher, lookup)?;
    Ok(Some(LauncherEnv { by: launcher_name, rank, ranks, address: format!("{host}:{port}") }))
}

/// Returns the port of rank 0, which all ranks must derive without communicating.
fn leader_port(launcher: &Launcher, lookup: EnvLookup) -> Result<u16> {
    // The torchrun agent itself listens on MASTER_PORT, so use the next port in that case.
    let is_taken = lookup("TORCHELASTIC_USE_AGENT_STORE").as_deref() == Some("True");
    for (name, offset) in [("DUNLIN_PORT", 0), ("MASTER_PORT", u16::from(is_taken))] {
        let Some(value) = parse_variable(lookup, name)? else { continue };
        let port = u16::try_from(value).ok().and_then(|port| port.checked_add(offset)).filter(|_| value > 0);
        return port.ok_or_else(|| {
            format!("invalid {name}={value}: expected a port from 1 to {}", u16::MAX - offset)
        });
    }
    let run_offset = lookup(launcher.run_id).map_or(0, |run_id| fnv1a(&run_id) % PORT_COUNT);
    let step = parse_variable(lookup, "SLURM_STEP_ID")?.filter(|_| launcher.name == "Slurm").unwrap_or(0);
    let step_offset = step as u64 % PORT_COUNT * PORTS_PER_STEP;
    Ok(FIRST_PORT + ((run_offset + step_offset) % PORT_COUNT) as u16)
}

fn parse_variable(lookup: EnvLookup, name: &str) -> Result<Option<usize>> {
    let Some(text) = lookup(name) else { return Ok(None) };
    let invalid = |_| format!("invalid {name}={text}: expected a non-negative integer");
    text.trim().parse().map(Some).map_err(invalid)
}

/// Returns the first host of a Slurm node list, such as `n01` for `n[01-04,07],m3`.
fn first_host(nodes: &str) -> String {
    let (mut host, mut rest) = (String::new(), nodes);
    while let Some(index) = rest.find(['[', ',']) {
        host.push_str(&rest[..index]);
        let Some((range, suffix)) = rest[index..].strip_prefix('[').and_then(|range| range.split_once(']'))
        else {
            return host;
        };
        host.extend(range.chars().take_while(char::is_ascii_digit));
        rest = suffix;
    }
    host + rest
}

/// Returns the FNV-1a hash of `name`, which is the same on every host.
fn fnv1a(name: &str) -> u64 {
    name.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup_in(text: &str) -> impl Fn(&str) -> Option<String> {
        move |name| {
            text.split_whitespace().find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.into()))
        }
    }

    fn parse_env(text: &str) -> Result<Option<LauncherEnv>> {
        detect_launcher(&lookup_in(text))
    }

    #[test]
    fn the_leader_is_remote_only_if_a_launcher_reports_several_hosts() {
        let slurm = "SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=2 SLURM_STEP_NODELIST=n[07-08]";
        for (text, leader) in [
            ("RANK=1 WORLD_SIZE=4 LOCAL_WORLD_SIZE=2 MASTER_ADDR=fd00::1", Some("[fd00::1]:7")),
            ("RANK=1 WORLD_SIZE=4 LOCAL_WORLD_SIZE=4 MASTER_ADDR=a", None),
            ("RANK=1 WORLD_SIZE=4 MASTER_ADDR=a", None),
            (&format!("{slurm} SLURM_STEP_NUM_NODES=2"), Some("n07:7")),
            (&format!("{slurm} SLURM_STEP_NUM_NODES=1"), None),
            ("PMI_RANK=0 PMI_SIZE=4 MPI_LOCALNRANKS=1 MASTER_ADDR=a", Some("a:7")),
        ] {
            let variables = format!("{text} MASTER_PORT=7");
            assert_eq!(find_multi_host_leader(&lookup_in(&variables)).as_deref(), leader, "{text}");
        }
    }

    #[test]
    fn parses_launcher_variables() {
        for (text, rank, ranks, address) in [
            ("RANK=1 WORLD_SIZE=4 MASTER_ADDR=host-a MASTER_PORT=29500", 1, 4, "host-a:29500"),
            (
                "RANK=1 WORLD_SIZE=4 MASTER_ADDR=a MASTER_PORT=9 TORCHELASTIC_USE_AGENT_STORE=True",
                1,
                4,
                "a:10",
            ),
            ("RANK=1 WORLD_SIZE=4 MASTER_ADDR=a MASTER_PORT=9 DUNLIN_PORT=5", 1, 4, "a:5"),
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
            let launcher = parse_env(text).unwrap().unwrap();
            assert_eq!((launcher.rank, launcher.ranks, &*launcher.address), (rank, ranks, address), "{text}");
        }
        assert_eq!(
            parse_env("SLURM_PROCID=0 WORLD_SIZE=3").unwrap(),
            None,
            "variables of different launchers are not combined"
        );
        assert_eq!(
            parse_env("SLURM_PROCID=0 SLURM_NTASKS=3").unwrap(),
            None,
            "a batch script is a single process"
        );
        let [one, other] = ["17", "18"].map(|job| {
            parse_env(&format!(
                "SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=2 SLURM_JOB_NODELIST=n1 SLURM_JOB_ID={job}"
            ))
            .unwrap()
        });
        assert_ne!(one, other, "two jobs on one host");
    }

    #[test]
    fn steps_of_one_job_have_disjoint_port_ranges() {
        let port = |step: u64| -> u16 {
            let text = format!("SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=1 SLURM_JOB_ID=17 SLURM_STEP_ID={step}");
            parse_env(&text).unwrap().unwrap().address.rsplit_once(':').unwrap().1.parse().unwrap()
        };
        let mut ports: Vec<u16> = (0..99).map(port).collect();
        ports.sort_unstable();
        assert!(ports.windows(2).all(|pair| pair[1] > pair[0] + 100), "{ports:?}");
    }

    #[test]
    fn errors_name_the_missing_or_invalid_variable() {
        for (text, expected) in [
            ("RANK=x WORLD_SIZE=4", "RANK=x: expected a non-negative integer"),
            ("RANK=4 WORLD_SIZE=4 MASTER_ADDR=a", "RANK=4: expected a zero-based rank below 4"),
            ("RANK=0 WORLD_SIZE=1 MASTER_PORT=70000", "MASTER_PORT=70000: expected a port from 1 to 65535"),
            ("PMI_RANK=0 PMI_SIZE=4", "set MASTER_ADDR"),
        ] {
            let error = parse_env(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn finds_the_first_host_of_a_node_list() {
        for (nodes, first) in
            [("n1", "n1"), ("n1,m2", "n1"), ("n[01-04,07],m3", "n01"), ("r[2,4]n[5-6].lan", "r2n5.lan")]
        {
            assert_eq!(first_host(nodes), first);
        }
    }
}
