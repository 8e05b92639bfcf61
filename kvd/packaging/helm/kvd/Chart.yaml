apiVersion: v2
name: kvd
description: A leaderless, replicated key-value store
version: 0.12.0
appVersion: 0.12.0
