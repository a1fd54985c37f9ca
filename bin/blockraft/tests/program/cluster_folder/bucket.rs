//! Tests of the files that `[backup]` names: the bucket's variables, and its authority.

use super::{Workplace, machines::assert_contains};
use std::fs;

const GENERATE: &str = "cluster generate --dir prod";

impl Workplace {
    /// Describes a bucket with these variables, and these further keys of `[backup]`.
    pub(super) fn with_bucket(variables: &str, keys: &str) -> Self {
        let place = Self::with_cluster();
        let table = "[backup]\nurl = 's3://backups/chain'\ncredentials = 'bucket.env'\n";
        place.append("prod/cluster.toml", &format!("{table}{keys}\n"));
        fs::write(place.path("prod/bucket.env"), variables).unwrap();
        let pem = place.read("prod/certificates/ca.key") + &place.read("prod/certificates/ca.pem");
        fs::write(place.path("prod/company.pem"), pem).unwrap();
        place
    }
}

#[test]
fn variable_that_nothing_reads_is_refused() {
    let place = Workplace::with_bucket("", "");
    for (line, cause) in [
        (
            "AWS_ENDPOINT_ULR=https://s3",
            "nothing reads AWS_ENDPOINT_ULR: did you mean AWS_ENDPOINT_URL?",
        ),
        ("aws_access_key_id = id", "did you mean AWS_ACCESS_KEY_ID?"),
        ("AWS_PROFILE=prod", "nothing reads AWS_PROFILE: remove it"),
        ("c2VjcmV0IGtleQ==", "nothing reads one of the variables"),
        ("AWS_CA_BUNDLE=absent.pem", "cannot read prod/absent.pem"),
        ("SSL_CERT_FILE=hosts", "prod/hosts has no certificate"),
    ] {
        fs::write(place.path("prod/bucket.env"), line).unwrap();
        place.refuse(GENERATE, cause);
    }
}

#[test]
fn unread_variable_that_the_members_have_already_is_only_a_warning() {
    let place = Workplace::with_bucket("AWS_REGION=a\n", "");
    place.succeed(GENERATE);
    for file in ["prod/bucket.env", "prod/node1/backup.env"] {
        place.append(file, "AWS_PROFILE=prod\n");
    }
    let text = place.run_with_machines("cluster status --dir prod", 5);
    assert_contains(&text, "warning: in the `credentials` of [backup], nothing reads AWS_PROFILE");
}

#[test]
fn authority_reaches_the_members_without_its_key() {
    for (variable, keys) in [
        ("", "authority = 'company.pem'"),
        ("AWS_CA_BUNDLE=company.pem", ""),
        ("SSL_CERT_FILE=company.pem", ""),
    ] {
        let place = Workplace::with_bucket(&format!("AWS_REGION=a\n{variable}"), keys);
        place.succeed(GENERATE);
        assert_eq!(place.read("prod/node2/bucket-ca.pem"), place.read("prod/certificates/ca.pem"));
        assert_eq!(
            place.read("prod/node2/backup.env"),
            "AWS_CA_BUNDLE=/etc/blockraft/bucket-ca.pem\nAWS_REGION=a\n"
        );
        assert_eq!(place.variable("node2", "MACHINE_FILES").unwrap(), "backup.env,bucket-ca.pem");
    }
}

#[test]
fn proxy_and_trust_apply_to_the_bucket_alone() {
    let variables = "HTTPS_PROXY=http://other\nhttps_proxy=http://proxy:3128\nNO_PROXY=a,b\n\
                     SSL_CERT_FILE=/on/the/machines.pem\n";
    let place = Workplace::with_bucket(variables, "");
    place.succeed(GENERATE);
    assert_eq!(
        place.read("prod/node1/backup.env"),
        "AWS_CA_BUNDLE=/on/the/machines.pem\nBLOCKRAFT_BUCKET_HTTPS_PROXY=http://proxy:3128\n\
         BLOCKRAFT_BUCKET_NO_PROXY=a,b\n"
    );
}
