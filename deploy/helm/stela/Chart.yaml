apiVersion: v2
name: stela
description: A replicated key-value store for time series
type: application
version: 0.7.0-dev
appVersion: 0.7.0-dev
kubeVersion: ">=1.27.0-0"
annotations:
  licenses: Apache-2.0
