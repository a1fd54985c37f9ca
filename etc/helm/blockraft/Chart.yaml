apiVersion: v2
name: blockraft
description: One Ethereum node made of several machines
type: application
version: 0.10.0
appVersion: "0.10.0"
# Members are numbered from 1, by the ordinals of their pods.
kubeVersion: ">=1.28.0-0"
