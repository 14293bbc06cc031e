#cloud-config

# A change of this file or of SSH_KEYS makes cloud-init set the guest up again. Keep its host keys then.
ssh_deletekeys: false

# Uncomment this for a web server. compose.yaml has its route.
# packages: [nginx]
