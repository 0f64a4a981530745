//! Measures the time of hot functions: `cargo bench -p vxmesh-bench`. See README.md.

use std::time::Duration;

use criterion::{Criterion, Throughput};
use vxmesh_bench::sealed;
use vxmesh_bench::subjects::SUBJECTS;

fn main() {
    let mut criterion = Criterion::default()
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2))
        .configure_from_args();
    for subject in SUBJECTS.iter().chain(sealed::SUBJECTS) {
        let mut group = criterion.benchmark_group(subject.name);
        group.throughput(match subject.bytes {
            0 => Throughput::Elements(subject.frames),
            bytes => Throughput::ElementsAndBytes { elements: subject.frames, bytes },
        });
        group.bench_function("call", |b| {
            // The input is built here, because criterion does not call this for subjects that are
            // filtered out.
            let mut work = (subject.prepare)();
            b.iter(&mut work);
        });
        group.finish();
    }
    criterion.final_summary();
}
