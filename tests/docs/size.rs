//! Task pages stay short. Words count as `wc -w` counts them.
//!
//! If a page is too long, move its corner cases to docs/reference/, and delete what only restates a test.

use crate::files;

const MAX_WORDS_OF_A_TASK_PAGE: usize = 1_600;
const MAX_WORDS_OF_ALL_TASK_PAGES: usize = 24_000;

fn words(page: &str) -> usize {
    files::read(page).split_whitespace().count()
}

#[test]
fn task_pages_are_short() {
    let mut pages = files::manual();
    pages.retain(|page| !page.starts_with("docs/reference/") && !page.starts_with("docs/internals/"));
    for page in &pages {
        assert!(words(page) <= MAX_WORDS_OF_A_TASK_PAGE, "{page} has {} words", words(page));
    }
    let total: usize = pages.iter().map(|page| words(page)).sum();
    assert!(total <= MAX_WORDS_OF_ALL_TASK_PAGES, "the task pages have {total} words");
}
