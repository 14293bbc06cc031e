//! What the control plane and a site node exchange.
