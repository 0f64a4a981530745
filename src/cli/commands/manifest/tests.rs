use super::read::ManifestFiles;
use super::write;
use crate::api::Manifest;

/// Every key, and every form of a value that `write` makes.
const FULL: &str = r#"# The networks, services and rules of a cluster, for `vxmesh apply -f`.

[networks."a.b"]

[networks.web]
subnets = ["10.1.0.0/24", "fd01::/64"]
gateways = ["10.1.0.254"]
ip-range = "10.1.0.64/26"
vni = 7000
mtu = 1300
internal = false
encrypted = true
multicast = true
labels = { "com.example.team" = "Köln \"x\"\n\u001b\u007f", empty = "" }

[services.plain]
networks = ["web"]
affinity = "none"
health = ["http:80/a,b", "interval=5s", "timeout=2s", "retries=3"]
aliases = []

[services.shop]
networks = ["web", "a.b"]
endpoint-mode = "vip"
scheduler = "least-conn"
affinity = "client-ip:60"
health = "http:8080/ready,interval=1m30s,timeout=500ms,retries=1"
drain = 30
prefer-local = true
aliases = ["store"]
publish = [
  "80",
  "192.0.2.1::81",
  "8000-8003:80-83/udp",
  "[fd00::1]:8080:80",
  "eth1:8081:80/sctp",
  "mode=host,published=9000-9001,target=90-91,protocol=tcp,bind=::1",
]

[[rules]]
subject = "service:shop"
allow = ["pypi.org", "db:5432"]
deny = ["private"]

[[rules]]
subject = "service:shop"
ingress = true
dry-run = true
allow = ["team=video"]
"#;

fn files(bytes: &[u8]) -> ManifestFiles {
    let mut files = ManifestFiles::default();
    files.add("f", bytes);
    files
}

fn read(bytes: impl AsRef<[u8]>) -> Manifest {
    let files = files(bytes.as_ref());
    assert_eq!(files.mistakes, [""; 0]);
    files.manifest
}

#[test]
fn what_is_read_is_written_again() {
    assert_eq!(write::file(&read(FULL)), FULL);
}

#[cfg(feature = "testing")]
mod schemas {
    use super::*;
    use crate::api::{NetworkSpec, ServiceSpec};

    /// The types are `#[non_exhaustive]` in another crate, so the compiler does not name a new field.
    #[test]
    fn every_field_is_written() {
        let fields = |schema: schemars::Schema| schema.get("properties").unwrap().as_object().unwrap().len();
        let full = read(FULL);
        assert_eq!(write::network(&full.networks["web"]).len(), fields(schemars::schema_for!(NetworkSpec)));
        assert_eq!(write::service(&full.services["shop"]).len(), fields(schemars::schema_for!(ServiceSpec)));
    }
}

#[test]
fn files_of_all_editors_give_the_same_manifest() {
    let utf16 = |unit: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{}", FULL.replace('\n', "\r\n")).encode_utf16().flat_map(unit).collect::<Vec<u8>>()
    };
    let texts = ["\r\n", "\r", "\r\r\n", " \t\n\n"].map(|end| FULL.replace('\n', end));
    let texts = texts.into_iter().chain([format!("\u{feff}{FULL}"), FULL.trim_end().to_owned()]);
    for saved in texts.map(String::into_bytes).chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]) {
        assert_eq!(read(saved), read(FULL));
    }
}

#[test]
fn forms_with_one_meaning_are_taken() {
    for (table, typed, clean) in [
        ("networks", "subnets = ' 10.1.0.0/24 '", "subnets = ['10.1.0.0/24']"),
        ("networks", "vni = '4096'", "vni = 4_096"),
        ("networks", "internal = 'True'", "internal = true"),
        ("networks", "labels = ['a.b=1', 'c']", "labels = { a.b = 1, c = '' }"),
        ("services", "publish = [80]", "publish = '80/tcp'"),
        ("services", "drain = '1m'", "drain = 60"),
        ("services", "scheduler = 'Maglev'", "scheduler = 'maglev'"),
    ] {
        assert_eq!(read(format!("[{table}.x]\n{typed}")), read(format!("[{table}.x]\n{clean}")), "{typed}");
    }
}

#[test]
fn a_mistake_is_named_with_its_line() {
    for (line, says) in [
        ("subnet = ['10.1.0.0/24']", "network web: unknown key \"subnet\": did you mean `subnets`?"),
        ("IP_Range = '10.1.0.0/25'", "did you mean `ip-range`?"),
        ("zzz = 1", "the valid keys are subnets, "),
        ("subnets = ['10.1.0.0']", "subnets: \"10.1.0.0\" is not a subnet"),
        ("subnets = [10.1.0.0/24]", "put strings in quotes"),
        ("subnets = [“10.1.0.0/24”]", "typographic quotes"),
        ("subnets = ['10.1.0.0/24\u{200b}']", "U+200B"),
        ("vni\u{a0}= 7", "U+00A0"),
        ("\u{feff}[networks.db]", "U+FEFF"),
        ("vni: 7", "not YAML"),
        ("vni = [7]", "remove the [ ]"),
        ("mtu = 70000", "\"70000\" is not an MTU"),
        ("internal = 'yes'", "write true or false"),
        ("allow = ['pypi.org']", "[[rules]]"),
        ("[networks.web]", "twice"),
        ("[networks.web.prod]", "needs quotes"),
        ("[network.db]", "did you mean `networks`?"),
        ("[[rules]]\nallow = 'db'", "the subject is missing"),
        ("[[rules]]\nsubject = 'a=b'\nallow = []", "to block everything"),
        (
            "[[rules]]\nsubject = 'a=b'\nallow = []\ndeny = 'private'",
            "no targets are listed in allow: to block everything",
        ),
        ("[[rules]]\nsubject = 'a=b'\nallow = [':5432']", "empty variable"),
        ("[[rules]]\nsubject = 'a=b'\ndeny = 'a.org@10.0.0.0/8'", "can only be allowed"),
        ("[[rules]]\nsubject = 'a=b'\nallow = 'db:0'", "\"db:0\" is not a valid target"),
        ("[[services]]", "write a [services.NAME] line"),
    ] {
        let mistakes = files(format!("[networks.web]\r\n\r\n{line}\r\n").as_bytes()).mistakes;
        let is_named = mistakes.len() == 1 && mistakes[0].starts_with("f, line 3: ") && mistakes[0].contains(says);
        assert!(is_named, "{line}: {mistakes:?}");
    }
    assert!(files(b"# K\xf6ln").mistakes[0].contains("line 1 is not valid UTF-8"));
    assert!(files(b"[\0n\0]\0").mistakes[0].contains("UTF-16 without a byte order mark"));
}

#[test]
fn all_mistakes_of_all_files_are_named_in_their_order() {
    let mut files = files(b"[services.shop]\nscheduler = 'random'\ndrain = -1\n[networks.web]");
    files.add("g", b"[networks.Web]");
    let expected = [
        "f, line 2: service shop: scheduler: \"random\" is not a valid value: write \"rr\" or \"maglev\" or \
         \"least-conn\"",
        "f, line 3: service shop: drain: \"-1\" is not a valid duration: use whole seconds, such as 30, 30s or 5m",
        "g, line 1: network Web is also defined in f, line 4: remove one definition",
    ];
    assert_eq!(files.mistakes, expected);
}

proptest::proptest! {
    #[test]
    fn damage_is_refused_or_read_whole(
        at in 0..FULL.len(),
        len in 0..20usize,
        text in "[\\[\\]\"'=.,\r\n#ö\0a-z0-9]{0,6}",
    ) {
        let mut bytes = FULL.as_bytes().to_vec();
        bytes.splice(at..FULL.len().min(at + len), text.bytes());
        let files = files(&bytes);
        if files.mistakes.is_empty() {
            assert_eq!(read(write::file(&files.manifest)).networks, files.manifest.networks);
        }
    }
}
