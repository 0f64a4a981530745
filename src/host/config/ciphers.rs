//! Benchmarks the AEAD ciphers, and chooses those that this host offers, the fastest first. AES-GCM and AEGIS are
//! offered only if the CPU has AES instructions, and each cipher only if it passes a known-answer test.

use std::fmt;
use std::hint::black_box;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::seal::CipherOffer;
use vxmesh_datapath::core::seal::cipher::{Aead, CipherBackend, CipherSuite};
use vxmesh_datapath::wire::sealed;
use zeroize::Zeroizing;

use crate::host::config::CipherSetting;
use crate::host::error::Error;

/// The backend of the daemon, which has all ciphers.
const CIPHER_BACKEND: CipherBackend = CipherBackend::Ring;
/// The length of the frame in the measurement: that of a full underlay packet.
const CIPHER_BENCH_FRAME_LEN: usize = 1450;
/// Frames per round, and the number of rounds. Only the fastest round counts, because a round may be preempted. The
/// benchmark takes a few milliseconds.
const CIPHER_BENCH_FRAMES: u32 = 100;
const CIPHER_BENCH_ROUNDS: usize = 8;

/// The ciphers that are offered, and how long each takes for a full packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CipherRanking {
    /// The ciphers, in order of preference.
    pub(crate) ciphers: Vec<(CipherSuite, Duration)>,
}

impl CipherRanking {
    /// Measures the ciphers that this host can use and its administrator allows.
    pub(crate) fn find(wanted: CipherSetting) -> Result<CipherRanking, Error> {
        choose(wanted, is_supported, time_per_frame)
    }

    /// The offer for the data plane.
    pub(crate) fn offer(&self) -> CipherOffer {
        CipherOffer { suites: self.ciphers.iter().map(|(suite, _)| *suite).collect(), backend: CIPHER_BACKEND }
    }
}

/// For the log.
impl fmt::Display for CipherRanking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (suite, pace)) in self.ciphers.iter().enumerate() {
            let comma = if i == 0 { "" } else { ", " };
            write!(f, "{comma}{} ({} ns)", suite.name(), pace.as_nanos())?;
        }
        Ok(())
    }
}

/// Ranks the ciphers that this host offers for encrypted networks, the fastest first: those that `wanted` (`--cipher`)
/// allows and the CPU supports. `pace` returns the time that a cipher takes for one packet, or `None` if it fails its
/// known-answer test on this CPU. Fails if no cipher is left.
fn choose(
    wanted: CipherSetting,
    is_supported: impl Fn(CipherSuite) -> bool,
    pace: impl Fn(CipherSuite) -> Option<Duration>,
) -> Result<CipherRanking, Error> {
    let suites = match wanted {
        CipherSetting::Auto => CipherSuite::ALL.iter().copied().filter(|suite| is_supported(*suite)).collect(),
        CipherSetting::ChaCha20Poly1305 => vec![CipherSuite::ChaCha20Poly1305],

        CipherSetting::Aes256Gcm if is_supported(CipherSuite::Aes256Gcm) => vec![CipherSuite::Aes256Gcm],
        CipherSetting::Aes256Gcm => {
            return Err(Error::invalid(
                "--cipher aes-256-gcm needs AES instructions, which this processor does not have: use auto or \
                 chacha20-poly1305",
            ));
        }

        CipherSetting::Aegis256X2 if is_supported(CipherSuite::Aegis256X2) => vec![CipherSuite::Aegis256X2],
        CipherSetting::Aegis256X2 => {
            return Err(Error::invalid(
                "--cipher aegis-256x2 needs a processor with AES instructions (and AVX on x86-64): use auto or \
                 chacha20-poly1305",
            ));
        }
    };

    let mut ciphers: Vec<_> = suites.into_iter().filter_map(|suite| Some((suite, pace(suite)?))).collect();
    if ciphers.is_empty() {
        return Err(Error::invalid(
            "every cipher that --cipher allows gives wrong results on this CPU: use --cipher auto, or choose another \
             CPU model for this virtual machine",
        ));
    }

    ciphers.order_by_key(|(_, pace)| *pace);
    Ok(CipherRanking { ciphers })
}

/// Whether the CPU has the instructions for a cipher. AES in software is slow, or leaks its key through a timing side
/// channel.
fn is_supported(suite: CipherSuite) -> bool {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        match suite {
            CipherSuite::ChaCha20Poly1305 => true,
            CipherSuite::Aes256Gcm => has!("aes") && has!("pclmulqdq"),
            // Without AVX, libaegis ignores AES-NI.
            CipherSuite::Aegis256X2 => has!("aes") && has!("avx"),
        }
    }
    #[cfg(target_arch = "aarch64")]
    return suite == CipherSuite::ChaCha20Poly1305 || std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return suite == CipherSuite::ChaCha20Poly1305;
}

/// How long sealing a full packet takes. `None` if the result is wrong: QEMU 7.2 with `-cpu max` announces VAES, and
/// miscomputes its 256-bit instructions.
fn time_per_frame(suite: CipherSuite) -> Option<Duration> {
    let make = CIPHER_BACKEND.aead_constructor(suite)?;
    if !suite.passes_self_test(make) {
        tracing::warn!("{} is disabled: it fails its known-answer test on this CPU", suite.name());
        return None;
    }
    // Any key will do: no sealed frame leaves this function.
    let key = make(&Zeroizing::new([0; 32]));
    (0..CIPHER_BENCH_ROUNDS).map(|_| time_round(&*key) / CIPHER_BENCH_FRAMES).min()
}

fn time_round(key: &dyn Aead) -> Duration {
    let mut frame = vec![0; CIPHER_BENCH_FRAME_LEN];
    let start = Instant::now();
    for number in 0..CIPHER_BENCH_FRAMES {
        black_box(key.seal(number.into(), &[0; sealed::HEADER], black_box(&mut frame)));
    }
    start.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const AES: CipherSuite = CipherSuite::Aes256Gcm;
    const CHACHA: CipherSuite = CipherSuite::ChaCha20Poly1305;
    const AEGIS: CipherSuite = CipherSuite::Aegis256X2;

    /// `supported` are the ciphers of a CPU, the fastest first.
    fn chosen(wanted: CipherSetting, supported: &[CipherSuite]) -> Result<Vec<CipherSuite>, Error> {
        let place = |suite| supported.iter().position(|other| *other == suite);
        let pace = |suite| Some(Duration::from_nanos(300) * (place(suite).unwrap() as u32 + 1));
        let cipher_ranking = choose(wanted, |suite| place(suite).is_some(), pace)?;
        assert_eq!(cipher_ranking.offer().backend, CipherBackend::Ring);
        assert!(cipher_ranking.to_string().starts_with(cipher_ranking.ciphers[0].0.name()), "{cipher_ranking}");
        Ok(cipher_ranking.offer().suites)
    }

    #[test]
    fn the_faster_cipher_is_liked_best() {
        for cpu in [&[AEGIS, AES, CHACHA][..], &[AES, AEGIS, CHACHA], &[CHACHA, AES], &[CHACHA]] {
            assert_eq!(chosen(CipherSetting::Auto, cpu).unwrap(), cpu);
        }
    }

    #[test]
    fn an_administrator_may_want_one_only() {
        for cpu in [[AEGIS, AES, CHACHA], [CHACHA, AES, AEGIS]] {
            assert_eq!(chosen(CipherSetting::ChaCha20Poly1305, &cpu).unwrap(), [CHACHA]);
            assert_eq!(chosen(CipherSetting::Aes256Gcm, &cpu).unwrap(), [AES]);
            assert_eq!(chosen(CipherSetting::Aegis256X2, &cpu).unwrap(), [AEGIS]);
        }
        for (wanted, cpu, words) in [
            (CipherSetting::Aes256Gcm, &[CHACHA][..], "aes-256-gcm needs AES instructions"),
            (CipherSetting::Aegis256X2, &[AES, CHACHA][..], "aegis-256x2 needs a processor with AES instructions"),
        ] {
            let refused = chosen(wanted, cpu).unwrap_err().to_string();
            assert!(refused.contains(words), "{refused}");
        }
    }

    #[test]
    fn a_cipher_that_the_cpu_computes_wrongly_is_not_offered() {
        let choose = |wanted| choose(wanted, |_| true, |suite| (suite != AEGIS).then_some(Duration::ZERO));
        assert_eq!(choose(CipherSetting::Auto).unwrap().offer().suites, [CHACHA, AES]);
        let refused = choose(CipherSetting::Aegis256X2).unwrap_err().to_string();
        assert!(refused.contains("wrong results"), "{refused}");
    }

    #[test]
    fn this_host_is_measured_in_no_time() {
        let cipher_ranking = CipherRanking::find(CipherSetting::Auto).unwrap();
        // The time with optimisation is a few milliseconds, unless this process had to wait.
        let took: Duration = cipher_ranking.ciphers.iter().map(|(_, pace)| *pace * CIPHER_BENCH_FRAMES).sum();
        assert!(took * (CIPHER_BENCH_ROUNDS as u32) < Duration::from_millis(200), "{took:?} for a row of each");
        assert!(cipher_ranking.offer().suites.contains(&CHACHA));
        assert!(cipher_ranking.ciphers.is_sorted_by_key(|(_, pace)| *pace));
        for (suite, pace) in cipher_ranking.ciphers {
            assert!((20..100_000).contains(&pace.as_nanos()), "{suite:?} {pace:?}");
        }
    }
}
