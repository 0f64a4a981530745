//! A dry run is a flag of single rules, so that new ones can be tried while others are enforced.

/// Something that is worked out twice: for the rules that are enforced, and as if those in a dry run were too.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WithDryRun<T> {
    pub(super) enforced: T,
    pub(super) all: T,
}

impl<T> WithDryRun<T> {
    pub(super) fn update(&mut self, dry_run: bool, change: impl Fn(&mut T)) {
        change(&mut self.all);
        if !dry_run {
            change(&mut self.enforced);
        }
    }

    pub(super) fn zip<U, V>(self, other: WithDryRun<U>, join: impl Fn(T, U) -> V) -> WithDryRun<V> {
        WithDryRun { enforced: join(self.enforced, other.enforced), all: join(self.all, other.all) }
    }
}
