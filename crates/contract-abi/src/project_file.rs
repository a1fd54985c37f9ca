//! Reads any JSON file of a project: a compiled artifact, or a tool's records of deployments.

mod foundry;
mod hardhat_deploy;
mod ignition;

use super::{ArtifactError, ContractArtifact, deployment_record::DeploymentRecord};
use std::{fmt, io};

/// The contracts of one file. An invalid name affects only its own contract.
type ParsedContracts = Vec<Result<ContractArtifact, ArtifactError>>;

/// A JSON file of a project, with access to the files beside it.
pub struct ContractProjectFile<'a> {
    /// The name of the file, with its extension.
    pub name: &'a str,
    /// The name of its directory, which may have a chain id.
    pub dir_name: &'a str,
    /// The content of the file.
    pub text: &'a str,
    /// Reads another file by its path from that directory.
    pub read_sibling: &'a dyn Fn(&str) -> io::Result<String>,
}

impl ContractProjectFile<'_> {
    /// Returns each contract of the file, or the reason why it cannot be used. Other JSON has none.
    pub fn contracts(&self) -> Vec<Result<ContractArtifact, ArtifactError>> {
        self.parse().unwrap_or_else(|error| vec![Err(error)])
    }

    fn parse(&self) -> Result<ParsedContracts, ArtifactError> {
        if self.name.eq_ignore_ascii_case(ignition::ADDRESSES_FILE_NAME) {
            return ignition::read_deployment(self);
        }
        match ContractArtifact::from_json(self.name, self.text)? {
            Some(artifact) => Ok(vec![hardhat_deploy::bind_to_address(self, artifact)]),
            None => foundry::read_broadcast(self),
        }
    }

    /// Parses another file of the deployment; `None` if it does not exist.
    fn parse_sibling<T>(
        &self,
        path: &str,
        parse: impl FnOnce(&str) -> io::Result<T>,
    ) -> Result<Option<T>, ArtifactError> {
        match (self.read_sibling)(path).and_then(|text| parse(&text)) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ArtifactError::Sibling { path: path.to_owned(), source }),
        }
    }
}

impl fmt::Debug for ContractProjectFile<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContractProjectFile").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Returns the artifact of a deployment, with the ABI and the code of the compiled one, if any.
fn deployment_artifact(
    name: &str,
    mut record: DeploymentRecord,
    compiled: Option<ContractArtifact>,
) -> Result<ContractArtifact, ArtifactError> {
    let (abi, code) = compiled.map(|it| (it.abi, it.code)).unwrap_or_default();
    record.code = code;
    // Names have no dots, and `USDC.e` must not become `USDC`.
    let name = name.replace('.', "_");
    ContractArtifact { name, abi, code: None, deployment: Some(record) }.into_validated()
}
