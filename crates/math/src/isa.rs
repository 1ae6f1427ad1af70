//! Runtime selection of the vector instruction set, so that one binary runs on any CPU.
//!
//! All levels give bitwise identical results, so the level affects only speed. Every run records [`level`].

use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

/// A *level* of vector instructions. Each level includes the instructions of the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Isa {
    /// The baseline instructions of the target architecture.
    Portable,
    /// AVX2, FMA, BMI1, BMI2, POPCNT and LZCNT.
    Avx2,
    /// AVX-512 F, BW, DQ and VL.
    Avx512,
}

impl Isa {
    /// Returns the highest level that this CPU supports.
    pub fn detected() -> Isa {
        #[cfg(target_arch = "x86_64")]
        {
            let avx2 = is_x86_feature_detected!("avx2")
                && is_x86_feature_detected!("fma")
                && is_x86_feature_detected!("bmi1")
                && is_x86_feature_detected!("bmi2")
                && is_x86_feature_detected!("popcnt")
                && is_x86_feature_detected!("lzcnt");
            let avx512 = is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl");
            if avx2 && avx512 {
                return Isa::Avx512;
            }
            if avx2 {
                return Isa::Avx2;
            }
        }
        Isa::Portable
    }

    /// Returns the fastest level on this CPU. Intel's first AVX-512 CPUs, which lack VBMI2, downclock so much
    /// that kernels take 1.1 to 2 times as long as with AVX2.
    pub fn fastest() -> Isa {
        #[cfg(target_arch = "x86_64")]
        if !is_x86_feature_detected!("avx512vbmi2") {
            return Isa::detected().min(Isa::Avx2);
        }
        Isa::detected()
    }

    /// Returns all levels that this CPU supports, lowest first.
    pub fn available() -> Vec<Isa> {
        [Isa::Portable, Isa::Avx2, Isa::Avx512]
            .into_iter()
            .filter(|level| *level <= Isa::detected())
            .collect()
    }

    /// Returns the level's lowercase name, such as `avx2`.
    pub fn name(self) -> &'static str {
        match self {
            Isa::Portable => "portable",
            Isa::Avx2 => "avx2",
            Isa::Avx512 => "avx512",
        }
    }
}

static LIMIT: OnceLock<Option<Isa>> = OnceLock::new();

/// Caps the level for this process. Returns false if the cap was already set or the level already selected.
pub fn limit(limit: Isa) -> bool {
    LIMIT.set(Some(limit)).is_ok()
}

/// Returns the level that kernels use: the fastest one, or the highest that [`limit`] allows.
pub fn level() -> Isa {
    static LEVEL: OnceLock<Isa> = OnceLock::new();
    *LEVEL.get_or_init(|| limited_or(Isa::fastest()))
}

/// Returns the level for work that consists mostly of matrix products: the highest that [`limit`] allows. Such work
/// gains more from AVX-512 than it loses if the CPU downclocks.
pub fn matrix_level() -> Isa {
    static LEVEL: OnceLock<Isa> = OnceLock::new();
    *LEVEL.get_or_init(|| limited_or(Isa::detected()))
}

fn limited_or(default: Isa) -> Isa {
    Isa::detected().min(LIMIT.get_or_init(|| None).unwrap_or(default))
}

/// A computation compiled for several levels. `run` and the loops it calls must be `#[inline(always)]` so
/// that they are compiled with the level's target features.
pub trait Kernel {
    /// The result type.
    type Out;
    /// Runs the computation.
    fn run(self) -> Self::Out;

    /// Runs the computation on an x86-64 CPU without AVX2. Such CPUs are rare, so a kernel that specializes
    /// for many sizes can shorten the build by using fewer here. The result must be bitwise identical.
    #[inline(always)]
    fn run_fallback(self) -> Self::Out
    where
        Self: Sized,
    {
        self.run()
    }
}

/// Works like [`run`] for a closure, which must be `#[inline(always)]`.
#[inline(always)]
pub fn vectorize<T>(compute: impl FnOnce() -> T) -> T {
    struct Closure<F>(F);
    impl<T, F: FnOnce() -> T> Kernel for Closure<F> {
        type Out = T;

        #[inline(always)]
        fn run(self) -> T {
            self.0()
        }
    }
    run(Closure(compute))
}

/// Runs `kernel` at the process's level, capped at AVX2. Use it for auto-vectorized loops, which gain little
/// from wider vectors.
pub fn run<K: Kernel>(kernel: K) -> K::Out {
    try_run_at(level(), kernel).unwrap_or_else(run_fallback)
}

/// Runs `kernel` like [`try_run_wide`], but with at most AVX2.
///
/// # Errors
/// Returns the kernel without running it if, on x86-64, `level` or the CPU allows only [`Isa::Portable`].
#[cfg_attr(target_arch = "x86_64", allow(unsafe_code))]
pub fn try_run_at<K: Kernel>(level: Isa, kernel: K) -> Result<K::Out, K> {
    #[cfg(target_arch = "x86_64")]
    match level.min(Isa::detected()) {
        Isa::Portable => Err(kernel),
        // SAFETY: at least AVX2 was detected, with all of its features.
        _ => Ok(unsafe { run_avx2(kernel) }),
    }
    #[cfg(not(target_arch = "x86_64"))]
    {
        let _ = level;
        Ok(kernel.run())
    }
}

/// Runs `kernel` at `level`, capped at AVX2 and at what the CPU supports.
pub fn run_at<K: Kernel>(level: Isa, kernel: K) -> K::Out {
    try_run_at(level, kernel).unwrap_or_else(run_fallback)
}

/// Runs `kernel` at `level`, up to AVX-512. This compiles an additional AVX-512 copy of the kernel, so use it
/// only for kernels that process at least sixteen values at a time and measurably benefit.
pub fn run_wide<K: Kernel>(level: Isa, kernel: K) -> K::Out {
    try_run_wide(level, kernel).unwrap_or_else(run_fallback)
}

/// Runs `kernel` with the vector instructions of `level`. On architectures other than x86-64, it always runs
/// with the baseline instructions.
///
/// # Errors
/// Returns the kernel without running it if, on x86-64, `level` or the CPU allows only [`Isa::Portable`].
#[cfg_attr(target_arch = "x86_64", allow(unsafe_code))]
pub fn try_run_wide<K: Kernel>(level: Isa, kernel: K) -> Result<K::Out, K> {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: the level is at most `Isa::detected`, which checked every required CPU feature.
    match level.min(Isa::detected()) {
        Isa::Avx512 => Ok(unsafe { run_avx512(kernel) }),
        Isa::Avx2 => Ok(unsafe { run_avx2(kernel) }),
        Isa::Portable => Err(kernel),
    }
    #[cfg(not(target_arch = "x86_64"))]
    {
        let _ = level;
        Ok(kernel.run())
    }
}

// If this function were inlined, the compiler would optimize the kernel again as part of each caller.
#[cold]
#[inline(never)]
fn run_fallback<K: Kernel>(kernel: K) -> K::Out {
    kernel.run_fallback()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt,lzcnt")]
fn run_avx2<K: Kernel>(kernel: K) -> K::Out {
    kernel.run()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,bmi1,bmi2,popcnt,lzcnt")]
fn run_avx512<K: Kernel>(kernel: K) -> K::Out {
    kernel.run()
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{try_run_at as run_narrow, try_run_wide as run_vectorised};
