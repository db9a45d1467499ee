# valid: billing, orders
services:
  orders:
    extends:
      file: conf/common.yaml
      service: base
    environment: [SERVICE=orders]
  billing:
    extends: orders
    environment: {SERVICE: billing}
