//! An endpoint's own key that is marked as RSA-PSS, as `openssl req -newkey rsa-pss` makes it.
//!
//! rustls loads only unmarked RSA keys. Both kinds make the same signatures, under other names of
//! the scheme.

use std::sync::Arc;

use pkcs8::PrivateKeyInfoRef;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::algorithm::{ANY_PSS, PSS_SCHEMES, field};

/// The schemes of an unmarked key, in the order of [`PSS_SCHEMES`].
const UNMARKED_SCHEMES: [SignatureScheme; 3] = [
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
];

#[derive(Debug)]
struct PssKey {
    unmarked: Arc<dyn SigningKey>,
    public: SubjectPublicKeyInfoDer<'static>,
}

/// Loads `key` if `public` is its public key, and is marked as RSA-PSS without parameters.
pub(crate) fn load(
    key: &PrivateKeyDer<'_>,
    public: &SubjectPublicKeyInfo<'_>,
) -> Option<Arc<dyn SigningKey>> {
    field(public.raw, 0).filter(|kind| kind == ANY_PSS)?;
    let info = PrivateKeyInfoRef::try_from(key.secret_der()).ok()?;
    let pkcs1 = PrivateKeyDer::Pkcs1(info.private_key.as_bytes().into());
    let unmarked = any_supported_type(&pkcs1).ok()?;
    let own = unmarked.public_key()?.to_vec();
    let (_, own) = SubjectPublicKeyInfo::from_der(&own).ok()?;
    if own.subject_public_key.data != public.subject_public_key.data {
        return None;
    }
    let public = public.raw.to_vec().into();
    Some(Arc::new(PssKey { unmarked, public }))
}

impl SigningKey for PssKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut schemes = PSS_SCHEMES.into_iter().zip(UNMARKED_SCHEMES);
        let ((scheme, _), unmarked) = schemes.find(|((scheme, _), _)| offered.contains(scheme))?;
        let signer = self.unmarked.choose_scheme(&[unmarked])?;
        Some(Box::new(PssSigner { signer, scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.clone())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

#[derive(Debug)]
struct PssSigner {
    signer: Box<dyn Signer>,
    scheme: SignatureScheme,
}

impl Signer for PssSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signer.sign(message)
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
