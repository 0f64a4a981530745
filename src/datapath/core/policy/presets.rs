//! Presets: the servers that package managers download from. A preset becomes ordinary rules when it is given, so a
//! later version's list opens nothing behind the user's back.

use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct Preset {
    pub name: &'static str,
    pub targets: &'static [&'static str],
}

/// Only ports 443 and 80, on which the server name is checked.
pub const PRESETS: [Preset; 6] = [
    // sources.list(5), and the mirrors in Canonical's cloud.cfg. Ubuntu's regional mirrors are below its archives.
    Preset {
        name: "@apt",
        targets: &[
            "deb.debian.org:80",
            "deb.debian.org:443",
            "security.debian.org:80",
            "archive.ubuntu.com:80",
            "*.archive.ubuntu.com:80",
            "security.ubuntu.com:80",
            "ports.ubuntu.com:80",
            "*.ports.ubuntu.com:80",
        ],
    },
    // crates.io's page on data access. The API at crates.io itself is for publishing and searching.
    Preset { name: "@crates", targets: &["index.crates.io:443", "static.crates.io:443"] },
    // GitHub's lists for runners and firewalls: git over HTTPS, the API, archives, single files and releases.
    Preset {
        name: "@github",
        targets: &[
            "github.com:443",
            "api.github.com:443",
            "codeload.github.com:443",
            "raw.githubusercontent.com:443",
            "objects.githubusercontent.com:443",
            "release-assets.githubusercontent.com:443",
        ],
    },
    // GOPROXY and GOSUMDB in go.env. The proxy redirects large downloads to storage.googleapis.com, which is left out
    // because anybody can have a bucket there.
    Preset { name: "@go", targets: &["proxy.golang.org:443", "sum.golang.org:443"] },
    // npm's page "registry".
    Preset { name: "@npm", targets: &["registry.npmjs.org:443"] },
    // PyPI's page "Index API".
    Preset { name: "@pypi", targets: &["pypi.org:443", "files.pythonhosted.org:443"] },
];

pub(super) fn preset_targets(name: &str) -> Result<&'static [&'static str], String> {
    let preset = PRESETS.iter().find(|preset| preset.name.eq_ignore_ascii_case(name));
    preset.map(|preset| preset.targets).ok_or_else(|| {
        let names = PRESETS.map(|preset| preset.name).join(", ");
        format!("{name:?} is not a known preset: write one of {names}, without a port")
    })
}
