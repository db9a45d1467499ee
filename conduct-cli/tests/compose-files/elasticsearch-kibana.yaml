# valid: elasticsearch, kibana
services:
  elasticsearch:
    image: docker.elastic.co/elasticsearch/elasticsearch:${STACK_VERSION:-8.13.4}
    container_name: es01
    environment:
      discovery.type: single-node
      xpack.security.enabled: false
      ES_JAVA_OPTS: "-Xms512m -Xmx512m"
    ulimits:
      memlock: {soft: -1, hard: -1}
      nofile: 65536
    mem_limit: 1073741824
    healthcheck:
      test: curl -fs localhost:9200/_cluster/health || exit 1
      start_period: 1m30s
  kibana:
    image: docker.elastic.co/kibana/kibana:8.13.4
    environment:
      ELASTICSEARCH_HOSTS: '["http://es01:9200"]'
    depends_on: [elasticsearch]
