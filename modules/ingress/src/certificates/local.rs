//! The cluster's own CA, for names that no public CA can certify.

use std::time::Duration;

use palisade_contract::{Context, Error, Result};
use palisade_state::Tx;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

use super::keys;
use crate::records::{ISSUERS, IssuerRow, LOCAL};

const HOUR: Duration = Duration::from_secs(3600);
const LEAF_DAYS: u32 = 90;

fn params(cx: &Context, names: Vec<String>, days: u32) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names).map_err(Error::internal)?;
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(cx.rt.wall_ms());
    (params.not_before, params.not_after) = (now - HOUR, now + HOUR * 24 * days);
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}

/// Users install it by hand, so it must outlast both the cluster and a wrong clock.
fn sign_authority(cx: &Context, name: String, key: &KeyPair) -> Result<String> {
    let mut params = params(cx, Vec::new(), 0)?;
    (params.not_before, params.not_after) =
        (rcgen::date_time_ymd(1975, 1, 1), rcgen::date_time_ymd(2100, 1, 1));
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params.self_signed(key).map_err(Error::internal)?.pem())
}

/// The name of a CA that is outside its dates, as one from an earlier release can be.
fn outdated_name(pem: &str, wall_ms: u64) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
    let ca = pem.parse_x509().ok()?;
    let dates = ca.validity().not_before.timestamp()..ca.validity().not_after.timestamp();
    let name = ca.subject().iter_common_name().next()?.as_str().ok()?;
    (!dates.contains(&(wall_ms / 1000).cast_signed())).then(|| name.to_owned())
}

/// The CA's certificate as PEM, and its key. It is created if there is none.
pub(crate) fn authority(cx: &Context, tx: &mut Tx) -> Result<(String, KeyPair)> {
    if let Some(mut row) = tx.get(&ISSUERS, &LOCAL.to_owned())?
        && let Some(key) = keys::open_unless_lost(cx, tx.view(), &row.secret)?
    {
        let key = KeyPair::from_pem(&key).map_err(Error::internal)?;
        if let Some(name) = outdated_name(&row.certificate, cx.rt.wall_ms()) {
            row.certificate = sign_authority(cx, name, &key)?;
            tx.put(&ISSUERS, &LOCAL.to_owned(), &row)?;
        }
        return Ok((row.certificate, key));
    }

    let key = keys::generate()?;
    let certificate =
        sign_authority(cx, format!("Palisade local CA {:08x}", cx.rt.random() >> 32), &key)?;
    let row = IssuerRow {
        secret: format!("{}local-ca", keys::PREFIX),
        certificate,
        ..IssuerRow::default()
    };

    keys::keep(cx, tx, &row.secret, &key.serialize_pem())?;
    tx.put(&ISSUERS, &LOCAL.to_owned(), &row)?;
    Ok((row.certificate, key))
}

/// A new certificate for a name, and its key, both as PEM.
pub(crate) fn issue(cx: &Context, tx: &mut Tx, name: &str) -> Result<(String, String)> {
    let (root, root_key) = authority(cx, tx)?;
    let issuer = Issuer::from_ca_cert_pem(&root, root_key).map_err(Error::internal)?;
    let (mut params, key) = (params(cx, vec![name.to_owned()], LEAF_DAYS)?, keys::generate()?);
    // A common name is limited to 64 bytes, and clients read only the alternative names.
    params.distinguished_name.push(DnType::CommonName, name.chars().take(64).collect::<String>());
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok((params.signed_by(&key, &issuer).map_err(Error::internal)?.pem(), key.serialize_pem()))
}
