//! Tests of `cluster.toml`, and of the edits that are moved into it.

use super::{Workplace, init_line};
use std::{fs, os::unix::fs::PermissionsExt};

impl Workplace {
    fn replace(&self, name: &str, old: &str, new: &str) {
        assert!(self.read(name).contains(old), "{name} lacks {old}");
        fs::write(self.path(name), self.read(name).replace(old, new)).unwrap();
    }

    /// Returns an option of a machine's `node.toml`, as TOML.
    fn option(&self, host: &str, key: &str) -> Option<String> {
        let options: toml::Table = self.read(&format!("prod/{host}/node.toml")).parse().unwrap();
        options.get(key).map(ToString::to_string)
    }
}

#[test]
fn description_gives_options_to_all_members_and_exceptions_to_one() {
    let place = Workplace::with_cluster();
    place.append(
        "prod/cluster.toml",
        "# Mine.\n[options]\nhistory = 5\nrpc.txfeecap = 0.5\n[forwarder]\nno-balance = true\n\
         [machines.archive]\nrole = 'replica'\naddresses = ['192.0.2.4']\n\
         options = { history = 'full', rpc-txfeecap = '' }\n",
    );
    place.succeed("cluster add --dir prod --replace 2 node5=192.0.2.5");

    for (host, history, cap) in
        [("node1", "5", Some("0.5")), ("node5", "5", Some("0.5")), ("archive", "\"full\"", None)]
    {
        assert_eq!(place.option(host, "history").unwrap(), history, "{host}");
        assert_eq!(place.option(host, "rpc-txfeecap").as_deref(), cap, "{host}");
        assert!(
            place.read(&format!("prod/{host}/forward.env")).contains("BLOCKRAFT_NO_BALANCE=true\n")
        );
    }
    assert_eq!(place.variable("archive", "BLOCKRAFT_NODE_ID").unwrap(), "5");
    assert!(place.read("prod/cluster.toml").contains("# Mine.\n[options]\n"));
    assert_eq!(place.changes_of(&init_line("")), [""; 0]);

    place.replace("prod/cluster.toml", "history = 5", "history = 6");
    place.succeed("cluster generate --dir prod");
    assert_eq!(place.option("node1", "history").unwrap(), "6");
}

#[test]
fn mistakes_in_the_description_are_refused() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    let original = place.read("prod/cluster.toml");
    for (addition, cause) in [
        ("[option]\nhistory = 5", "unknown field `option`"),
        ("[machines.node4]\nadresses = []", "unknown field `adresses`"),
        ("[machines.node4.example.org]", "a name with dots needs quotes"),
        ("[machines.NODE1]", "differ only in capitals"),
        ("[machines.'a;b']", "is not a host name"),
        ("[machines.node4]\nid = 2\naddresses = ['192.0.2.4']", "needs an id of its own"),
        ("[forwarder]\nhost = \"a\\nB=c\"", "a value of one line"),
        ("[forwarder]\nhttp.tls-cert = '/etc/cert.pem'", "under [https]"),
        ("[options]\nnode-id = 1", "the option `node-id` of node1 follows from"),
        ("[forwarder]\noperator-networks = '0.0.0.0/0'", "and from node1/forward.env"),
        ("[https]\ncertificate = 'absent.pem'\nkey = 'absent.key'", "cannot read prod/absent.pem"),
        ("[backup]\nurl = 's3://a/b'\ncredentials = 'hosts'", "prod/hosts: line 1 is not NAME="),
        ("[backup]\nurl = 's3://a/b'\ncredentials = 'node1/machine.env'", "AWS_ACCESS_KEY_ID"),
    ] {
        fs::write(place.path("prod/cluster.toml"), format!("{original}{addition}\n")).unwrap();
        place.refuse("cluster renew --dir prod", cause);
    }
}

#[test]
fn edits_of_generated_options_move_into_the_description() {
    let place = Workplace::with_cluster();
    for host in ["node1", "node2", "node3"] {
        place.append(&format!("prod/{host}/node.toml"), "history = 5\n");
        place.append(&format!("prod/{host}/forward.env"), "BLOCKRAFT_NO_BALANCE=true\n");
    }
    place.append("prod/node2/node.toml", "cores = 2\n");
    place.succeed("cluster add --dir prod node4=192.0.2.4");
    place.succeed(&init_line("--name rpc.example.org"));

    for host in ["node1", "node2", "node4"] {
        assert_eq!(place.option(host, "history").unwrap(), "5");
        assert_eq!(place.option(host, "cores").is_some(), host == "node2");
        assert_eq!(place.option(host, "http-vhosts").unwrap(), r#"["rpc.example.org"]"#);
    }
    assert!(place.read("prod/node4/forward.env").contains("BLOCKRAFT_NO_BALANCE=true\n"));

    place.replace("prod/node2/node.toml", "cores = 2\n", "");
    place.replace("prod/node3/node.toml", "history = 5\n", "");
    place.succeed("cluster renew --dir prod");
    assert!(!place.read("prod/cluster.toml").contains("cores"));
    assert_eq!(place.option("node3", "history"), None);

    place.replace("prod/cluster.toml", "history = 5", "history = 6");
    place.replace("prod/node1/node.toml", "history = 5", "history = 7");
    place.refuse("cluster renew --dir prod", "`history` has been changed both");
}

#[test]
fn folder_without_a_description_is_converted_with_its_edits() {
    // Node 2 has been replaced by node4, and node5 and a balancer have been added.
    let place = Workplace::with_unconverted_folder("changed-members");
    let init = init_line("--name rpc.example.org");
    for host in ["node1", "node3", "node4", "node5"] {
        place.append(&format!("prod/{host}/node.toml"), "rpc.txfeecap = 0.5\n");
    }
    place.append("prod/node5/node.toml", "history = \"full\"\n");
    place.replace("prod/lb/haproxy.cfg", "  bind :8544\n", "  bind :8544 ssl crt /etc/site.pem\n");
    let kept = ["prod/node1/node.key", "prod/node5/node.pem", "prod/certificates/ca.key"];
    let before = kept.map(|name| place.read(name));
    let cluster = place.variable("node1", "MACHINE_CLUSTER");

    place.succeed("cluster add --dir prod node6=192.0.2.6");
    assert_eq!(kept.map(|name| place.read(name)), before);
    assert_eq!(place.variable("node6", "MACHINE_CLUSTER"), cluster);
    assert_eq!(place.variable("node6", "BLOCKRAFT_NODE_ID").unwrap(), "6");
    assert!(place.read("prod/lb/haproxy.cfg").contains("  bind :8544 ssl crt /etc/site.pem\n"));
    let expected = toml::toml! {
        names = ["rpc.example.org"]
        clients = ["198.51.100.0/24"]
        operators = []
        options = { rpc-txfeecap = 0.5 }
        [machines]
        lb = { role = "balancer", addresses = ["192.0.2.9"], bind-options = "ssl crt /etc/site.pem" }
        node1 = { id = 1, role = "voter", addresses = ["192.0.2.1"] }
        node3 = { id = 3, role = "voter", addresses = ["192.0.2.3"] }
        node4 = { id = 4, role = "voter", addresses = ["192.0.2.4"] }
        node5 = { id = 5, role = "replica", addresses = ["192.0.2.5"], options = { history = "full" } }
        node6 = { id = 6, role = "voter", addresses = ["192.0.2.6"] }
    };
    assert_eq!(place.read("prod/cluster.toml").parse::<toml::Table>().unwrap(), expected);
    assert_eq!(place.changes_of(&init), [""; 0]);
}

#[test]
fn https_and_backups_are_one_setting_each() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    fs::write(place.path("prod/bucket.env"), "export AWS_SECRET_ACCESS_KEY='top secret'\n")
        .unwrap();
    place.append(
        "prod/cluster.toml",
        "[https]\ncertificate = 'certificates/node-1.pem'\nkey = 'certificates/node-1.key'\n\
         [backup]\nurl = 's3://backups/chain'\ncredentials = 'bucket.env'\nkeep = 3\n",
    );
    let text = place.succeed(&init_line("--name rpc.example.org"));
    assert!(!text.contains("top secret"), "{text}");

    for (name, part, count) in [
        ("lb/haproxy.cfg", "  bind :8544 ssl crt /etc/blockraft/https.pem\n", 1),
        ("lb/haproxy.cfg", "  default-server ssl ", 4),
        ("node2/forward.env", "BLOCKRAFT_HTTP_TLS_CERT=/etc/blockraft/https.pem\n", 1),
        (
            "prometheus.yml",
            "scheme: https\n    tls_config:\n      server_name: \"rpc.example.org\"",
            2,
        ),
        ("prometheus.yml", r#"["192.0.2.9:8544"]"#, 1),
        ("alerts.yml", "alert: BlockraftBalancerDown", 1),
        ("node2/node.toml", "backup-keep = 3\nbackup-url = \"s3://backups/chain\"\n", 1),
        ("node2/backup.env", "AWS_SECRET_ACCESS_KEY=\"top secret\"\n", 1),
    ] {
        assert_eq!(
            place.read(&format!("prod/{name}")).matches(part).count(),
            count,
            "{name}: {part}"
        );
    }
    for name in ["cluster.toml", "state.toml", "node2/backup.env", "lb/https.pem.key"] {
        assert_eq!(
            place.path("prod").join(name).metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    assert!(!place.path("prod/lb/backup.env").exists());
}

#[test]
fn moved_member_keeps_its_id_and_announces_its_address() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod node4=192.0.2.4");
    place.succeed(&init_line("").replace("192.0.2.3", "192.0.2.33"));

    assert_eq!(place.variable("node3", "BLOCKRAFT_NODE_ID").unwrap(), "3");
    // Its log may lack node 4.
    let listed = place.variable("node3", "BLOCKRAFT_MEMBERS").unwrap();
    assert!(listed.ends_with(",3=192.0.2.33:8645/192.0.2.33:8545"), "{listed}");
    assert_eq!(place.variable("node1", "BLOCKRAFT_MEMBERS"), None);
    let firewall = place.read("prod/node1/firewall.nft");
    assert!(firewall.contains("192.0.2.33/32"), "{firewall}");
    assert!(!firewall.contains("192.0.2.3/32"), "{firewall}");
}

#[test]
fn machines_know_the_address_that_clients_use() {
    let place = Workplace::new();
    for (line, url) in [
        (init_line("").as_str(), "http://192.0.2.2:8544"),
        ("cluster add --dir prod --balancer lb=192.0.2.9", "http://192.0.2.9:8544"),
        (init_line("--name rpc.example.org").as_str(), "http://rpc.example.org:8544"),
    ] {
        place.succeed(line);
        assert_eq!(place.variable("node2", "MACHINE_CLUSTER_URL").unwrap(), url);
    }
}
